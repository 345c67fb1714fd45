"""Find what needs attention in a run's metrics: a table of rules, each with what it means and what to try."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise
from math import inf

import numpy as np

from megarl.report.runs import Run

WINDOW = 10  # steps that are averaged, at the beginning and at the end


def total(values: np.ndarray) -> float:
    return float(values.sum())


def counted(values: np.ndarray) -> float:
    """Return the total of a running count, which restarts at 0 with every resume."""
    return float(sum(now - before if now >= before else now for before, now in pairwise([0, *values])))


def recent(values: np.ndarray) -> float:
    return float(values[-WINDOW:].mean())


def of_beginning(values: np.ndarray) -> float:
    """Return the recent mean as a share of the mean at the beginning; 1 if there was nothing then."""
    begun = values[:WINDOW].mean()
    return recent(values) / float(begun) if begun > 0 else 1.0


def below_best(values: np.ndarray, lows: np.ndarray, highs: np.ndarray) -> float:
    """Return how far the last value is below the best; 0 if their intervals overlap."""
    best = values.argmax()
    return float(values[best] - values[-1]) if highs[-1] < lows[best] else 0.0


def is_sft(run: Run) -> bool:
    return not run.measured("reward/.*")


def has_no_groups(run: Run) -> bool:
    return run.settings.get("schedule.samples_per_prompt") == 1


@dataclass(frozen=True)
class Rule:
    """An alarm if `measure` of all values of a metric, a pattern as in charts, is above or below a limit."""

    metric: str
    measure: Callable[..., float]
    says: str  # may contain {value}
    means: str
    try_this: str
    above: float = inf
    below: float = -inf
    bounds: tuple[str, ...] = ()  # of the metric, if it has any; `measure` takes their values too
    unless: Callable[[Run], bool] = lambda run: False


RULES = (
    Rule(
        "updates/refused",
        total,
        "Refused updates: {value:.0f}",
        "Their gradient was no finite number, or a spike (run.on_spike=skip): nothing was learned from them.",
        "Lower optim.lr; look at loss and gradient norm in the steps before.",
        above=0,
    ),
    Rule(
        "alarms/spikes",
        total,
        "Times that loss, gradient norm, KL or mismatch were far from what they had been: {value:.0f}",
        "A few rare answers can do it, or problems of another kind; many in a row are a run that breaks up.",
        "Read the samples of the step; lower optim.lr, or have run.on_spike skip such updates.",
        above=0,
    ),
    Rule(
        "reward/alarm",
        total,
        "Steps in which the verifier failed at over 1% of the answers: {value:.0f}",
        "Answers without a verdict leave the loss, and count as not right.",
        "Read samples with the status timeout or error; raise reward.cpu_seconds or reward.memory_mib.",
        above=0,
    ),
    Rule(
        "reward/no_answer",
        recent,
        "{value:.0%} of the responses have no answer that the verifier finds",
        "They count as wrong, whatever they found out.",
        "Ask for the form of the answer in data.prompt_template, or try reward.lenient=true.",
        above=0.3,
    ),
    Rule(
        "response/truncated",
        recent,
        "{value:.0%} of the responses are cut off",
        "They end before their answer and count as wrong: the policy learns to be brief, not to be right.",
        "Raise rollout.max_response_tokens, or leave them out of the loss with recipe.overlong=mask.",
        above=0.2,
    ),
    Rule(
        "groups/mixed",
        recent,
        "Only {value:.0%} of the groups have right and wrong answers",
        "The others don't say which answers are better, so most of the sampling teaches nothing.",
        "Take problems that the model solves now and then, raise schedule.samples_per_prompt, or use recipe.backfill.",
        below=0.1,
        unless=has_no_groups,
    ),
    Rule(
        "updates/skipped",
        recent,
        "{value:.0%} of the steps had nothing to learn from",
        "The recipe's filters dropped all of their samples.",
        "Take easier problems or more samples, or a recipe that also learns from wrong answers.",
        above=0.2,
    ),
    Rule(
        "policy/entropy",
        of_beginning,
        "Entropy has fallen to {value:.0%} of what it was",
        "The policy gives nearly the same answers every time, and finds no better ones.",
        "Raise recipe.clip_high, lower optim.lr, or end the run here.",
        below=0.2,
        unless=is_sft,
    ),
    Rule(
        "mismatch/mean",
        recent,
        "Engine and learner differ by {value:.2g} a token",
        "The samples come from another policy than the one that learns from them.",
        "Correct for it with recipe.mismatch=token_tis (seq_tis under ratio=sequence); lower schedule.max_staleness; "
        "compare them with megarl diff.",
        above=0.05,
    ),
    Rule(
        r"eval/avg@\d+",
        below_best,
        "Held-out accuracy is {value:.3f} below its best",
        "What the policy learns last no longer helps it with new problems.",
        "Go back to the checkpoint of the best step; lower optim.lr; read samples with high rewards.",
        above=0.05,
        bounds=("low", "high"),
    ),
    Rule(
        "engines/restarts",
        counted,
        "Engines that died and were started again: {value:.0f}",
        "No sample is lost, but the run waits each time.",
        "See why they ended in logs/; often it is memory (rollout.gpu_memory_utilization).",
        above=0,
    ),
    Rule(
        "experts/idle",
        recent,
        "{value:.0%} of the experts get no tokens",
        "The model learns with a part of its parameters.",
        "Raise learner.router_aux_loss.",
        above=0.2,
    ),
)


def alarms(run: Run) -> list[dict[str, str]]:
    """Return the rules that the run breaks: what each says, means and advises, and the metric that shows it."""
    found = []
    for rule in RULES:
        for metric in run.measured(rule.metric) if not rule.unless(run) else ():
            rows = [metrics for metrics in run.rows if metric in metrics]
            bounds = [[metrics.get(f"{metric}/{bound}", metrics[metric]) for metrics in rows] for bound in rule.bounds]
            value = rule.measure(*map(np.array, ([metrics[metric] for metrics in rows], *bounds)))
            if not rule.below <= value <= rule.above:
                says = rule.says.format(value=value)
                found.append({"says": says, "means": rule.means, "try": rule.try_this, "metric": metric})
    return found
