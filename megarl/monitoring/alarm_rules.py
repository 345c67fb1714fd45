"""The table of alarms: each metric that needs attention, when, what that means and what to try.

A running job checks the `Jump` rows in alarms.py, and the `Rule` rows in trends.py. `megarl status` and `megarl report`
check the `Rule` rows on the recorded metrics. None of them is harmful: the rules that stop a run are in stop_rules.py.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from itertools import pairwise
from math import ceil, inf
from typing import Any, Protocol

import numpy as np

from megarl.config.rollout import NO_DRAFTS
from megarl.recipes.fields import RecipeFields
from megarl.recipes.validation import mismatch_correction
from megarl.runtime.messages.log import ADVICE, CORRECTED, Severity
from megarl.types import Metrics

WINDOW = 10  # steps that are averaged, at the beginning and at the end
ENOUGH_GROUPS = 80  # from which their share of mixed ones is told
GRAD_NORM = "optim/grad_norm_max"
FAILED_VERDICTS = 0.01  # share of a step's verdicts that may be timeout or error
FAILED_CALLS, ENOUGH_CALLS = 0.95, 20  # a tool fails nearly always: on this share of at least so many calls
OFF_POLICY = 0.05  # nats per token between engine and learner
_STAGE = "in a new stage (run.init_from)"  # where a setting can change that a resume must keep


class Run(Protocol):
    """The recorded part of a run."""

    @property
    def settings(self) -> dict[str, Any]: ...

    @property
    def rows(self) -> list[Metrics]: ...

    def measured(self, pattern: str) -> Collection[str]: ...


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


def _spread(values: np.ndarray) -> float:
    """Return the difference of the largest and the smallest value; infinite if there are fewer than WINDOW."""
    return float(np.ptp(values)) if len(values) >= WINDOW else inf


def _rejected_share(rejected: np.ndarray, kept: np.ndarray) -> float:
    return recent(rejected) / (recent(rejected + kept) or 1.0)


def _failed_share(errors: np.ndarray, calls: np.ndarray) -> float:
    """Return the share of a tool's calls that have failed in the last steps that had any; 0 if they are too few."""
    count = calls[-WINDOW:].sum()
    return float(errors[-WINDOW:].sum() / count) if count >= ENOUGH_CALLS else 0.0


def _alarming_steps(shares: np.ndarray) -> float:
    return float((shares > FAILED_VERDICTS).sum())


def _has_only_failed_episodes(run: Run) -> bool:
    """Whether each step with a reward alarm has it because of its environment, and not of its verifier."""
    alarmed = [row for row in run.rows if row.get("reward/alarm")]
    return all("episode/masked" in row and row.get("ending/grading_failure", 1) <= FAILED_VERDICTS for row in alarmed)


def _remedies(run: Run) -> str:
    """Return sentences about the timeouts and the errors of a run's episodes, if it has any."""

    def has(metric: str) -> bool:
        return any(row.get(metric) for row in run.rows)

    tools = [metric[len("tool/") : -len("/timeouts")] for metric in run.measured(r"tool/.+/timeouts") if has(metric)]
    text = f" Calls of {', '.join(tools)} have exceeded environment.seconds." if tools else ""
    keys = [f"environment.{ending}_score" for ending in ("timeout", "error") if has(f"ending/{ending}")]
    unset = [key for key in keys if run.settings.get(key) is None]
    if unset:
        text += f" To penalise those that the policy causes, set {' and '.join(unset)} to lowest {_STAGE}."
    return text


def below_best(values: np.ndarray, lows: np.ndarray, highs: np.ndarray) -> float:
    """Return how far the last value is below the best; 0 if their intervals overlap."""
    best = values.argmax()
    return float(values[best] - values[-1]) if highs[-1] < lows[best] else 0.0


def is_sft(run: Run) -> bool:
    return not run.measured("reward/.*")


def distils(run: Run) -> bool:
    return run.settings.get("recipe.reward_coef") == 0


def may_ignore_scores(run: Run) -> bool:
    """Whether the run can learn without any reward: from a teacher, or from a custom advantage such as confidence."""
    return distils(run) or bool(run.settings.get("recipe.advantage"))


def has_no_groups(run: Run) -> bool:
    return run.settings.get("schedule.samples_per_prompt") == 1 or distils(run)


def may_be_chance(run: Run) -> bool:
    """Whether WINDOW steps have too few groups to show that few are mixed, and more steps don't show it either."""
    steps = ceil(ENOUGH_GROUPS / run.settings.get("schedule.prompts_per_step", ENOUGH_GROUPS))
    mixed = [row["groups/mixed"] for row in run.rows if "groups/mixed" in row][-steps:]
    return steps > WINDOW and (len(mixed) < steps or sum(mixed) / steps >= 0.1)


def has_varied_scores(run: Run) -> bool:
    """Whether groups have advantages, be their responses correct or not."""
    equal = [row["groups/zero_variance"] for row in run.rows if "groups/zero_variance" in row]
    return bool(equal) and recent(np.array(equal)) <= 0.9


def is_unrewarded(rows: Iterable[Metrics]) -> bool:
    """Whether the last WINDOW training steps had no correct sample, and no score that differed from the others."""
    steps = [row for row in rows if "reward/pass_rate" in row][-WINDOW:]
    if len(steps) < WINDOW or any(step["reward/pass_rate"] or step.get("added/correct") for step in steps):
        return False
    mean_scores = {(step.get("reward/mean"), step.get("episode/turn_rewards")) for step in steps}
    return len(mean_scores) == 1 and all(step.get("groups/zero_variance", 1) == 1 for step in steps)


def _correction(run: Run) -> str:
    """Return a sentence with the overrides that correct a mismatch in this run's recipe, unless it has them all.

    Where the run truncates its sampling without a mask, name that cause instead: no correction removes it.
    """
    top_p, top_k = run.settings.get("rollout.top_p", 1), run.settings.get("rollout.top_k", 0)
    if (top_p, top_k) != (1, 0) and not run.settings.get("rollout.sampling_mask"):
        return (
            f" With rollout.top_p={top_p} and rollout.top_k={top_k}, only the engines renormalise their "
            f"probabilities; to remove that mismatch, set rollout.top_p=1 rollout.top_k=0 {_STAGE}."
        )
    given: dict[str, Any] = {field: run.settings.get(f"recipe.{field}") for field in RecipeFields.model_fields}
    plain_values = {key: value for key, value in given.items() if type(value) in (str, float, bool)}
    recipe = RecipeFields.model_construct(**plain_values)
    overrides = [*mismatch_correction(recipe).split(), "recipe.rejection=none"]
    present = {f"recipe.{field}={getattr(recipe, field)}" for field in ("mismatch", "rejection")}
    missing = [override for override in dict.fromkeys(overrides) if override not in present]
    if not missing or recipe.allows_other_sampler and recipe.mismatch == "none":
        return ""
    return f" To correct for the mismatch, set {' '.join(missing)} {_STAGE}."


@dataclass(frozen=True)
class Rule:
    """An alarm if `measure` of all values of a metric, a pattern as in charts, is above or below a limit."""

    severity: Severity
    metric: str
    measure: Callable[..., float]
    says: str  # may contain {value} and {metric}
    means: str
    try_this: str  # may contain {correction} and {remedies}
    above: float = inf
    below: float = -inf
    bounds: tuple[str, ...] = ()  # of the metric, if it has any; `measure` takes their values too
    unless: Callable[[Run], bool] = lambda run: False
    others: tuple[str, ...] = ()  # further metrics whose values `measure` takes; {} is this one up to its last /
    is_reported_at_once: bool = False  # a running job reports it in detail, when it happens

    @property
    def counts_events(self) -> bool:
        return self.measure in (total, counted)


@dataclass(frozen=True)
class Jump:
    """An alarm if a step's value is far from those of the steps before, and by at least `least`."""

    severity: Severity
    metric: str
    least: float
    try_this: str
    witness: str | None = None  # a less noisy estimate of the same quantity, which must be above `least` too
    least_with_experts: float = (
        0.0  # rounding changes routes, and one in a prompt moves all of its responses' log-probs
    )


ZERO_GRADIENT = Rule(
    ADVICE,
    "alarms/zero_gradient",
    total,
    "Steps that learned nothing: {value:.0f}",
    "The gradient was exactly 0 despite nonzero advantages.",
    "Check that a custom objective depends on logprobs, that entropy hasn't collapsed, and that recipe.mismatch "
    "doesn't mask every token.",
    above=0,
)
NO_REWARD = Rule(
    ADVICE,
    "reward/pass_rate",
    recent,
    f"No response of the last {WINDOW} steps was correct",
    "Their scores are all equal, so the reward teaches nothing.",
    "If earlier steps had correct responses, the policy has collapsed: restart from an earlier checkpoint "
    "(run.init_from) with a lower optim.lr, or with a recipe that ignores all-wrong groups, such as grpo. "
    "Otherwise read the samples, and use easier problems.",
    below=1,
    unless=lambda run: may_ignore_scores(run) or not is_unrewarded(run.rows),
)
ALARMS = (
    ZERO_GRADIENT,
    NO_REWARD,
    Jump(ADVICE, "optim/loss", 0.01, f"inspect the step's samples, and if it persists lower optim.lr {_STAGE}"),
    Jump(ADVICE, GRAD_NORM, 0.01, f"if it persists, lower optim.lr {_STAGE}; run.on_spike=skip skips such updates"),
    Jump(ADVICE, "policy/kl_k1", 0.01, f"lower optim.lr or raise recipe.kl_coef {_STAGE}", witness="policy/kl_k3"),
    Jump(
        ADVICE,
        "mismatch/mean",
        1e-4,
        "locate the mismatch with megarl diff",
        least_with_experts=OFF_POLICY,
    ),
    Rule(
        CORRECTED,
        "updates/refused",
        total,
        "Refused updates: {value:.0f}",
        "Their gradient was NaN or Inf, or a spike (run.on_spike=skip), so they were skipped.",
        f"Check loss and gradient norm in the steps before; lower optim.lr {_STAGE}.",
        above=0,
        is_reported_at_once=True,
    ),
    Rule(
        ADVICE,
        "alarms/spikes",
        total,
        "Spikes of loss, gradient norm, KL or mismatch: {value:.0f}",
        "A few outlier responses or a shift in the data can cause one; many in a row mean that the run diverges.",
        f"Read the step's samples; lower optim.lr {_STAGE}, or resume with run.on_spike=skip.",
        above=0,
        is_reported_at_once=True,
    ),
    Rule(
        CORRECTED,
        "reward/alarm",
        total,
        f"Steps in which the verifier failed on over {FAILED_VERDICTS:.0%} of the responses: {{value:.0f}}",
        "They count as not correct. One that has caused its failure is penalised by default; the others are masked.",
        "Read samples with the status timeout or error; raise the limit that they have hit, such as "
        "reward.cpu_seconds or reward.memory_mib.",
        above=0,
        unless=_has_only_failed_episodes,
        is_reported_at_once=True,
    ),
    Rule(
        CORRECTED,
        "episode/masked",
        _alarming_steps,
        f"Steps in which over {FAILED_VERDICTS:.0%} of the samples were episodes that failed: {{value:.0f}}",
        "They are masked out of the loss, so the policy doesn't learn to avoid what it has done in them.",
        "Read their reasons in megarl report.{remedies}",
        above=0,
        is_reported_at_once=True,
    ),
    Rule(
        ADVICE,
        r"tool/.+/errors",
        _failed_share,
        "{value:.0%} of a tool's calls fail ({metric})",
        "The policy can't learn to use a tool that nearly always fails.",
        "Read its errors in logs/environment.log, or in the episodes of megarl report.",
        above=FAILED_CALLS,
        others=("{}/calls",),
        is_reported_at_once=True,
    ),
    Rule(
        CORRECTED,
        "episode/worker_deaths",
        counted,
        "Environment workers that died or were stuck: {value:.0f}",
        "Their episodes start over, and their instances are not closed.",
        "The cause is in logs/environment.log; a stuck worker runs blocking code outside asyncio.to_thread.",
        above=0,
    ),
    Rule(
        ADVICE,
        r"reward/part/.+",
        _spread,
        "The reward term {metric} has never varied",
        "It gives every response the same score, so it teaches nothing.",
        "Unless the model already does what the term asks, check its function on a few responses in samples/.",
        below=1e-9,
    ),
    Rule(
        ADVICE,
        "reward/no_answer",
        recent,
        "{value:.0%} of the responses have no answer that the verifier finds",
        "They count as wrong, whatever their reasoning.",
        f"Ask for the answer format in data.prompt_template {_STAGE}, or for the math reward try reward.lenient=true.",
        above=0.3,
        unless=distils,
    ),
    Rule(
        ADVICE,
        "response/truncated",
        recent,
        "{value:.0%} of the responses are truncated",
        "They end before their answer and count as wrong, so the reward depends on length as well as on correctness.",
        "Raise rollout.max_response_tokens, or mask them out of the loss with "
        f"recipe.overlong=mask, {_STAGE}. If wrong responses have grown longer under Reinforce, use grpo, or "
        "recipe.aggregation=token_mean, which doesn't favour them.",
        above=0.2,
        unless=distils,
    ),
    Rule(
        ADVICE,
        "response/truncated",
        recent,
        "{value:.0%} of the student's responses are truncated",
        "The student gets no signal on how to end them, and a teacher with another end token penalises every ending.",
        f"Check that both end a turn with the same token; if so, raise rollout.max_response_tokens {_STAGE}.",
        above=0.5,
        unless=lambda run: not distils(run),
    ),
    Rule(
        ADVICE,
        "groups/mixed",
        recent,
        "Only {value:.0%} of the groups have correct and wrong responses",
        "The others have zero advantage, so most of the rollout gives no gradient.",
        f"Use problems that the model sometimes solves, or raise schedule.samples_per_prompt, {_STAGE}. "
        "Dynamic sampling (recipe.backfill) fills the batch, but only by generating more.",
        below=0.1,
        unless=lambda run: has_no_groups(run) or has_varied_scores(run) or may_be_chance(run),
    ),
    Rule(
        ADVICE,
        "updates/skipped",
        recent,
        "{value:.0%} of the steps had nothing to learn from",
        "The recipe's filters dropped all of their samples.",
        f"Use easier problems, more samples, or a recipe that also learns from wrong responses, {_STAGE}.",
        above=0.2,
    ),
    Rule(
        ADVICE,
        "policy/entropy",
        of_beginning,
        "Entropy has fallen to {value:.0%} of its initial value",
        "Entropy collapse: the policy repeats nearly the same responses and no longer explores.",
        f"While held-out accuracy rises, let the run continue. Once it stalls, lower optim.lr {_STAGE}, "
        "or with a clip and several updates per step raise recipe.clip_high.",
        below=0.2,
        unless=is_sft,
    ),
    Rule(
        ADVICE,
        "mismatch/mean",
        recent,
        "Engine and learner differ by {value:.2g} nats per token",
        "Training is off-policy: the sampling policy differs from the one that is updated.",
        f"Compare them with megarl diff, or lower any schedule.max_staleness {_STAGE}.{{correction}}",
        above=OFF_POLICY,
    ),
    Rule(
        ADVICE,
        "mismatch/correction",
        recent,
        "The mismatch correction keeps only {value:.0%} of the gradient's weight",
        "Its importance weights are masked, or near 0 like the product of a long response's ratios.",
        "Compare engine and learner with megarl diff.{correction}",
        below=0.5,
    ),
    Rule(
        ADVICE,
        "samples/rejected",
        _rejected_share,
        "{value:.0%} of the samples are rejected for their mismatch",
        "They give no gradient, and those that remain are mostly short.",
        "Compare engine and learner with megarl diff.{correction}",
        above=0.5,
        others=("samples/kept",),
    ),
    Rule(
        ADVICE,
        r"eval/avg@\d+",
        below_best,
        "Held-out accuracy is {value:.3f} below its best",
        "The latest updates don't generalise: overfitting, reward hacking or collapse.",
        f"Read samples with high rewards; continue from an earlier checkpoint {_STAGE}, with a lower "
        "optim.lr. By default, the best one is kept (run.keep_best).",
        above=0.05,
        bounds=("low", "high"),
    ),
    Rule(
        CORRECTED,
        "engines/restarts",
        counted,
        "Engine restarts: {value:.0f}",
        "No sample is lost, but each restart costs time.",
        "The alarms in logs/megarl.log give each cause and host.",
        above=0,
        is_reported_at_once=True,
    ),
    Rule(
        ADVICE,
        "engines/recomputed_prefill",
        recent,
        "{value:.0%} of the episodes' prompt tokens are prefilled again",
        "Their histories are evicted between turns: the KV cache can't hold all episodes that wait for slow tools.",
        "Raise rollout.gpu_memory_utilization or, with fewer rollout.engines, rollout.tensor_parallel_size (on CPUs, "
        "rollout.kv_cache_gib); keep rollout.load_balancing=auto.",
        above=0.5,
    ),
    Rule(
        ADVICE,
        "engines/break_even_length",
        lambda break_even, accepted: recent(accepted / break_even),
        "Drafts yield only {value:.0%} of the tokens per decode step that would pay for them",
        "Speculative decoding makes generation slower, by the planner's rates for an H100.",
        f"Resume with a drafter that suits the present policy (rollout.drafter), or with {NO_DRAFTS}.",
        below=1,
        others=("engines/acceptance_length",),
    ),
    Rule(
        ADVICE,
        "experts/idle",
        recent,
        "{value:.0%} of the experts get no tokens",
        "The MoE router is unbalanced, so only part of the parameters is trained.",
        f"Raise learner.router_aux_loss {_STAGE}.",
        above=0.2,
    ),
)
JUMPS = {alarm.metric: alarm for alarm in ALARMS if isinstance(alarm, Jump)}
RULES = tuple(alarm for alarm in ALARMS if isinstance(alarm, Rule))


def alarms(run: Run, rules: Iterable[Rule] = RULES) -> list[dict[str, str]]:
    """Return the rules that the run breaks: what each says, means and advises, and the metric that shows it."""
    found = []
    for rule in rules:
        for metric in run.measured(rule.metric) if not rule.unless(run) else ():
            rows = [metrics for metrics in run.rows if metric in metrics]
            bounds = [[metrics.get(f"{metric}/{bound}", metrics[metric]) for metrics in rows] for bound in rule.bounds]
            names = [name.format(metric.rpartition("/")[0]) for name in rule.others]
            others = [[metrics.get(name, 0.0) for metrics in rows] for name in names]
            value = rule.measure(*map(np.array, ([metrics[metric] for metrics in rows], *bounds, *others)))
            if not rule.below <= value <= rule.above:
                says = rule.says.format(value=value, metric=metric)
                advice = rule.try_this.format(correction=_correction(run), remedies=_remedies(run))
                found.append({"says": says, "means": rule.means, "try": advice, "metric": metric})
    return found
