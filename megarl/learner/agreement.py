"""Check after every update that the engine serves the learner's weights: compare log-probs of the same tokens."""

from __future__ import annotations

import math

import numpy as np
import torch
from torch import Tensor

from megarl.algorithms.loss import kl_estimate
from megarl.algorithms.mismatch import add_mismatch, mismatch_metrics
from megarl.algorithms.reductions import Ranks, Sums
from megarl.batch import Batch, Credit, Kept
from megarl.config import Config
from megarl.config.rollout import EvalConfig, RolloutConfig, used_temperature
from megarl.data.batching import Deal, Plan, Update
from megarl.learner.learner import Learner
from megarl.learner.scatter import scatter
from megarl.types import Metrics, Rollout, SampleGroup, Untrustworthy

PROBE_GROUPS = 64
# Limits of the mean |log-prob difference|, far above that of rounding. At a temperature T below 1, a share T of the
# tokens has 1 / T times the error, so a mean varies by 1 / sqrt(T) times as much; the limits grow by that.
LIMITS = {"fp32": 1e-3, "bf16": 0.1, "fp8": 0.2}


class MismatchError(Untrustworthy):
    """Engine and learner disagree: the engine serves other weights, or computes another function."""


def is_truncated(sampling: RolloutConfig | EvalConfig) -> bool:
    """Whether the engine renormalises over the likeliest tokens, so that its log-probs aren't the policy's."""
    return sampling.top_p < 1 or sampling.top_k > 0


def check_agreement(config: Config, metrics: Metrics, sampling: RolloutConfig | EvalConfig | None = None) -> Metrics:
    """Check and return mismatch_metrics of samples by the learner's weights. Raises MismatchError over the limit.

    `sampling`: the section by which they were sampled; None: `rollout`. If it truncates, no limit applies.
    """
    precision = "fp8" if config.rollout.fp8_setting else config.model.precision
    temperature = min(used_temperature(config.rollout.temperature), 1)
    limit = config.rollout.max_logprob_difference or LIMITS[precision] / math.sqrt(temperature)
    if metrics and math.isnan(metrics["mismatch/mean"]):
        raise MismatchError(
            "log-probs of the rollout engine or of the learner are NaN or Inf: the weights have diverged, or a "
            "GPU is faulty; start another run from an earlier checkpoint with a lower optim.lr"
        )
    if metrics and not is_truncated(sampling or config.rollout) and not metrics["mismatch/mean"] <= limit:
        raise MismatchError(
            f"log-probs of rollout engine and learner differ by {metrics['mismatch/mean']:.2g} on average, over the "
            f"limit of {limit:g} (rollout.max_logprob_difference): the engine does not serve the learner's weights"
        )
    return metrics


def step_agreement(
    config: Config, ranks: Ranks, step: int, sampled: Deal, learned: Deal, updates: list[Update]
) -> Metrics:
    """Return a step's mismatch/*: of all its samples if the learner scored them first, else of the first mini-batch.

    All samples include those that the recipe rejects for their mismatch. If the step's weights sampled all tokens,
    `check_agreement` applies; else mismatch/lag_<k> is the mean |log-prob difference| of the tokens that were sampled k
    weight versions earlier. Collective.
    """
    batch, logprobs = sampled.batch, learned.batch.old_logprobs
    recipe = config.recipe
    if recipe.old_policy == "rollout" or not recipe.needs_old_logprobs(config.updates_per_step):
        if not updates:
            return {}
        batch, logprobs = updates[0].share.batch, updates[0].logprobs
    assert logprobs is not None and batch.rollout_logprobs is not None and batch.weight_versions is not None
    sums = Sums(ranks)
    add_mismatch(sums, logprobs, batch.rollout_logprobs, batch.mask)
    most = config.schedule.max_staleness
    lags = range(most + 1) if most else ()
    for k in lags:
        chosen = (batch.mask > 0) & (step - batch.weight_versions == k)
        sums.add(f"lag_{k}", (logprobs - batch.rollout_logprobs)[chosen].abs())
    metrics = mismatch_metrics(sums.reduce())
    by_lag = {k: sums.mean(f"lag_{k}") for k in lags if f"lag_{k}" in sums}
    if by_lag.keys() <= {0}:
        return check_agreement(config, metrics)
    return metrics | {f"mismatch/lag_{k}": mean for k, mean in by_lag.items()}


class Probe:
    """Measures mismatch/probe: `check_agreement` on responses of every engine by the current weights.

    It covers responses that the recipe may not learn from: an engine that serves nonsense answers everything wrongly,
    and most recipes skip such groups. The responses are the rollout's probe if its samples may be older, else its first
    groups, which go to the engines in turn. Those that the first update of `plan` runs aren't scored a second time; the
    check then follows that update. Collective; only rank 0 has the rollout and the step's `batch`.
    """

    def __init__(
        self,
        config: Config,
        learner: Learner,
        rollout: Rollout | None,
        batch: Kept | None = None,
        plan: Plan | None = None,
    ) -> None:
        self._config, self._sums = config, Sums(learner.mesh)
        rest: Kept | None = None
        left: dict[int, int] = {}  # id of a sample that is left to the update -> its number in the step
        if rollout:
            engines = config.rollout.engines
            sampled = [*rollout.groups[:engines], *rollout.replaced[:engines]]
            groups = rollout.probe if config.schedule.max_staleness else sampled
            samples = [sample for group in groups for sample in group.samples]
            # An update doesn't run the responses that it rejects for their mismatch, and must never get a NaN.
            is_finite = all(np.isfinite(sample.rollout_logprobs).all() for sample in samples)
            if batch and plan and learner.recipe.rejection == "none" and is_finite:
                probed = set(map(id, samples))
                left = {id(batch.sample(i)): i for i in _run_first(plan) if id(batch.sample(i)) in probed}
            keep = torch.tensor([id(sample) not in left for sample in samples], dtype=torch.bool)
            rest = Kept(groups, Credit(keep, torch.zeros(len(samples))))
        self._left: list[int] = learner.mesh.broadcast(list(left.values()))
        deal = scatter(learner, rest)
        if len(deal.plan):
            self._add(learner.score(deal.whole())[0], deal.batch, deal.batch.mask)
        self.metrics: Metrics = {} if self._left else self._check()

    def complete(self, update: Update) -> Update:
        """Finish the check with the log-probs of the step's first update; later ones pass. Returns the update."""
        if self._left:
            batch, numbers = update.share.batch, update.share.numbers
            assert numbers is not None
            probed = torch.isin(numbers, torch.tensor(self._left))[batch.sequence_of_token]
            self._add(update.logprobs, batch, batch.mask * probed)
            self._left, self.metrics = [], self._check()
        return update

    def _add(self, logprobs: Tensor, batch: Batch, mask: Tensor) -> None:
        assert batch.rollout_logprobs is not None
        add_mismatch(self._sums, logprobs, batch.rollout_logprobs, mask)

    def _check(self) -> Metrics:
        metrics = check_agreement(self._config, mismatch_metrics(self._sums.reduce()))
        return {"mismatch/probe": metrics["mismatch/mean"]} if metrics else {}


def _run_first(plan: Plan) -> list[int]:
    """Return the sequences that the step's first update runs."""
    first = next((update for i, update in enumerate(plan.updates) if plan.of_update(i).any()), [])
    responses = plan.responses.tolist()
    return [i for cuts in first for cut in cuts for i in cut if responses[i]]


def probe_policy(config: Config, learner: Learner, groups: list[SampleGroup] | None) -> Metrics:
    """Return eval/* of the policy on some evaluation samples: entropy, agreement with the engine, KL to the reference.

    The KL, if there is a reference, is k1 and k3 per token, and kl_sequence, the log-ratio of whole responses. Empty if
    the sampling temperature differs from the one that the policy is trained at; without the agreement if the evaluation
    truncates. Collective; only rank 0 has the groups.
    """
    if used_temperature(config.eval.temperature) != used_temperature(config.rollout.temperature):
        return {}
    deal = scatter(learner, None if groups is None else _all_of(groups[:PROBE_GROUPS]))
    logprobs, entropy = learner.score(deal.whole())
    sums, response = Sums(learner.mesh), deal.batch.mask > 0
    assert deal.batch.rollout_logprobs is not None
    add_mismatch(sums, logprobs, deal.batch.rollout_logprobs, deal.batch.mask)
    sums.add("entropy", entropy[response])
    if learner.reference is not None:
        reference, _ = learner.score(deal.whole(), reference=True)
        for estimator in ("k1", "k3"):
            sums.add(f"kl_{estimator}", kl_estimate(estimator, logprobs, reference)[response])
        sums.add("kl_sequence", deal.batch.of_sequences((logprobs - reference).double() * deal.batch.mask))
    checked = check_agreement(config, mismatch_metrics(sums.reduce()), config.eval)
    agreement = {} if is_truncated(config.eval) else checked
    means = [name for name in ("entropy", "kl_k1", "kl_k3", "kl_sequence") if name in sums]
    return {f"eval/{name}": value for name, value in agreement.items()} | {f"eval/{n}": sums.mean(n) for n in means}


def _all_of(groups: list[SampleGroup]) -> Kept:
    """All samples of these groups, to be scored."""
    count = sum(len(group.samples) for group in groups)
    return Kept(groups, Credit(torch.ones(count, dtype=torch.bool), torch.zeros(count)))
