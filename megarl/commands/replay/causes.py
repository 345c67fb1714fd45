"""What is wrong in a replayed step, and how to continue. A healthy step has no causes."""

import math
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from statistics import fmean

import numpy as np

from megarl.commands.replay.results import Gradient, Replayed, Traced
from megarl.config import Config
from megarl.learner.checks.mismatch_limits import Mismatch, entropy_factor, mismatch_limit
from megarl.loop.guard import ENOUGH_PROMPTS, diff_command
from megarl.monitoring.alarm_rules import GRAD_NORM
from megarl.rollout.weight_sync.transfer import listed

OUTLIER = 50  # times the limit of the mean: the mismatch of a single token that rounding doesn't explain
RARE = 0.01  # the share of an engine's tokens, or 3 of them, that count as single wrong ones
REPRODUCED = {"fp32": 1e-3, "bf16": 0.25, "fp8": 0.5}  # relative difference of a gradient norm, in another layout
Texts = Callable[[Traced], list[str]]  # the text of each token of a response


@dataclass(frozen=True)
class Cause:
    step: int
    what: str
    advice: str = ""  # if `prompts` aren't the way on
    prompts: list[str] = field(default_factory=list)  # to resume without
    samples: list[Traced] = field(default_factory=list)  # to show


def causes_of(config: Config, result: Replayed, texts: Texts) -> list[Cause]:
    """Weights that hold NaN explain everything else, and so does a wrong engine its tokens."""
    if names := result.non_finite_weights:
        what = f"the weights of {listed(names)} hold NaN or Inf" + f"; {result.first_non_finite}" * bool(
            result.first_non_finite
        )
        return [
            Cause(result.step, what, "start a run from a model or an earlier checkpoint without them (run.init_from)")
        ]
    found = [*_non_finite(result), *_mismatches(config, result, texts), *_spikes(config, result, texts)]
    return [*(found or _other_spikes(result, texts)), *_unlike(config, result)]


def _non_finite(result: Replayed) -> Iterator[Cause]:
    scored = [one for one in result.samples if not np.isfinite(one.logprobs).all()]
    gradient = next((one for one in result.gradients if not math.isfinite(one.norm)), None)
    if not (scored or gradient or result.first_non_finite):
        return
    samples = (
        scored or [one for one, share in gradient.shares.items() if not math.isfinite(share)] if gradient else scored
    )
    what = "the learner's log-probs are NaN or Inf" if scored else "the gradient is NaN or Inf"
    what += f" in {len(samples)} of {len(result.samples)} samples, first in {samples[0].name}" if samples else ""
    what += f"; {result.first_non_finite or 'they first appear in the output layer or the loss'}"
    prompts = gradient.suspects if gradient and math.isfinite(gradient.without_suspects or 0) else []
    advice = "start a run from an earlier checkpoint (run.init_from), with a lower optim.lr"
    yield Cause(result.step, what, "" if prompts else advice, prompts, samples)


def _mismatches(config: Config, result: Replayed, texts: Texts) -> Iterator[Cause]:
    """The samples, or else the probe, which they would dilute."""
    for is_probe, limit in ((False, mismatch_limit(config, config.rollout)), (True, mismatch_limit(config))):
        samples = [one for one in result.samples if one.is_probe == is_probe]
        limit *= entropy_factor(config, _mean_surprisal(samples))
        if found := [*_of_engines(config, result, samples, limit, texts)]:
            yield from found
            return


def _mean_surprisal(samples: list[Traced]) -> float:
    """Return the mean -log p of the sampled tokens whose log-prob is finite; 0 without any."""
    logprobs = chain.from_iterable(sample.logprobs[sample.own] for sample in samples)
    finite = [logprob for logprob in logprobs if math.isfinite(logprob)]
    return -fmean(finite) if finite else 0.0


def _of_engines(config: Config, result: Replayed, samples: list[Traced], limit: float, texts: Texts) -> Iterator[Cause]:
    """Only tokens by the step's own weights count, and any whose log-prob by the engine isn't finite."""
    of_engines = defaultdict[int, dict[Traced, np.ndarray]](dict)
    for one in (one for one in samples if np.isfinite(one.logprobs).all()):
        counts = one.own & ((one.sample.weight_versions == result.step - 1) | ~np.isfinite(one.mismatch))
        if counts.any():
            of_engines[one.sample.engine][one] = np.where(counts, _sizes(one.mismatch), -1)
    joined = {engine: np.concatenate([x[x >= 0] for x in rows.values()]) for engine, rows in of_engines.items()}
    for engine, sizes in sorted(joined.items()):
        rows, is_outlier = of_engines[engine], np.isinf(sizes) | (sizes > OUTLIER * limit)
        is_rare = is_outlier.sum() <= max(RARE * len(sizes), 3) and not is_outlier.all()
        mean, prompts = float((sizes[~is_outlier] if is_rare else sizes).mean()), {id(one.prompt) for one in rows}
        worst = [one for one, _ in sorted(rows.items(), key=lambda row: -row[1].max())]
        if math.isinf(mean) or mean > limit * max(ENOUGH_PROMPTS / len(prompts), 1) ** 0.5:
            others = [float(own.mean()) for other, own in joined.items() if other != engine]
            what = f"the log-probs of engine {engine} {Mismatch(mean, len(sizes), len(prompts))} (limit {limit:g})"
            what += f", the other engines' by {max(others):.2g} at most" if others else ""
            advice = f"compare engine and learner with {diff_command(config)}"
            if others and max(others) <= limit:
                advice = f"test the GPUs of engine {engine} (logs/rollout_{engine}.log); if one is faulty, replace it"
            yield Cause(result.step, what, advice, samples=worst[:2])
        elif count := int(is_outlier.sum()):
            what = _wrong_token(worst[0], int(rows[worst[0]].argmax()), texts)
            what += f"; {count - 1} more tokens of that engine are outliers" * (count > 1)
            advice = f"resume; if that recurs, test the GPUs of engine {engine} (logs/rollout_{engine}.log)"
            yield Cause(result.step, what, advice, samples=worst[:1])


def _wrong_token(one: Traced, place: int, texts: Texts) -> str:
    return (
        f"token {place} ({texts(one)[place]!r}) of {one.name} has the log-prob {one.logprobs[place]:.3g} by the "
        f"learner, and {one.sample.rollout_logprobs[place]:.3g} by engine {one.sample.engine}"
    )


def _spikes(config: Config, result: Replayed, texts: Texts) -> Iterator[Cause]:
    for number, gradient in enumerate(result.gradients, 1):
        if not math.isfinite(gradient.norm):
            continue
        what = f"the gradient norm of update {number} is {gradient.norm:.3g}"
        what += f", usually {gradient.usual:.3g}" if gradient.usual else ""
        if gradient.without_suspects is not None and gradient.without_suspects < gradient.norm / 2:
            what += f", and {gradient.without_suspects:.3g} without prompt {listed(gradient.suspects)}"
            top = max(gradient.shares, key=gradient.shares.__getitem__)
            yield Cause(result.step, f"{what}; {_dominant(top, gradient, texts)}", "", gradient.suspects, [top])
        elif gradient.is_spike:
            largest = max(gradient.of_parameters, key=gradient.of_parameters.__getitem__)
            what += (
                f"; no small set of prompts explains it, and {largest} has {gradient.of_parameters[largest]:.3g} of it"
            )
            skip = "resume with run.on_spike=skip, or " * (config.run.on_spike != "skip")
            yield Cause(result.step, what, f"{skip}start a new stage (run.init_from) with a lower optim.lr")


def _other_spikes(result: Replayed, texts: Texts) -> Iterator[Cause]:
    """Of the loss, the KL or the mismatch, although the gradient is as usual."""
    for metric, line in result.spikes.items():
        what, _, advice = line.partition("; ")
        samples = []
        if metric.startswith("mismatch/") and result.samples:
            samples = [worst := max(result.samples, key=lambda one: _sizes(one.mismatch).max())]
            what += f"; {_wrong_token(worst, int(_sizes(worst.mismatch).argmax()), texts)}"
        elif result.gradients and (gradient := max(result.gradients, key=lambda one: one.norm)).shares:
            samples = [top := max(gradient.shares, key=gradient.shares.__getitem__)]
            what += f"; the gradient norm is {gradient.norm:.3g}, and {_dominant(top, gradient, texts)}"
        yield Cause(result.step, what, advice, samples=samples)


def _dominant(one: Traced, gradient: Gradient, texts: Texts) -> str:
    assert one.gradient is not None and one.advantages is not None and one.log_ratio is not None
    place = int(one.gradient.argmax())
    return (
        f"{one.name} has {gradient.shares[one]:.0%} of it, with reward {one.sample.reward:.3g}; its largest part is "
        f"token {place} ({texts(one)[place]!r}), with advantage {one.advantages[place]:.3g} and ratio "
        f"{np.exp(one.log_ratio[place]):.3g}"
    )


def _unlike(config: Config, result: Replayed) -> Iterator[Cause]:
    """The run has computed something else. A load-balancing loss depends on the layout."""
    recorded, found = result.recorded, result.metrics
    if "updates/refused" not in recorded.keys() & found.keys():
        return
    advice = "the run's GPUs or this replay's may be faulty: replay on others; if the run's are, resume without them"
    refused, norms = (
        [metrics.get(name, 0.0) for metrics in (recorded, found)] for name in ("updates/refused", GRAD_NORM)
    )
    is_close = math.isclose(*norms, rel_tol=REPRODUCED[config.model.precision], abs_tol=1e-6)
    if refused[0] != refused[1]:
        what = "the run skipped {:.0f} updates because of their gradient, and the replay skipped {:.0f}".format(
            *refused
        )
        yield Cause(result.step, what, advice)
    elif not is_close and not config.learner.router_aux_loss:
        yield Cause(
            result.step, "the run's gradient norm was {:.4g}, and the replay's is {:.4g}".format(*norms), advice
        )


def _sizes(differences: np.ndarray) -> np.ndarray:
    return np.nan_to_num(abs(differences), nan=np.inf, posinf=np.inf)


def mismatch_by(result: Replayed, key: Callable[[Traced], np.ndarray]) -> dict[Hashable, tuple[int, float, float]]:
    """Return (tokens, mean, largest) of the |mismatch| of the sampled tokens, for each value of `key`, i64[R]."""
    if not result.samples:
        return {}
    keys = np.concatenate([key(one)[one.own] for one in result.samples])
    sizes = np.concatenate([_sizes(one.mismatch)[one.own] for one in result.samples])
    parts = {int(value): sizes[keys == value] for value in np.unique(keys)}
    return {value: (len(part), float(part.mean()), float(part.max())) for value, part in parts.items()}
