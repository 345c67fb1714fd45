"""The mismatch/* metrics of a training step."""

from megarl.algorithms.mismatch import add_mismatch, mismatch_metrics
from megarl.algorithms.reductions import Ranks, Sums
from megarl.batches.batching import RankBatch, Update
from megarl.config import Config
from megarl.types import Metrics


def step_mismatch_metrics(
    config: Config, ranks: Ranks, step: int, sampled: RankBatch, learned: RankBatch, updates: list[Update]
) -> Metrics:
    """Return a step's mismatch/* metrics, which compare the engines' log-probs with the learner's. Collective.

    `sampled` and `learned` are the rank's batch before and after `Learner.annotate`. If the learner computed old
    log-probs, the metrics cover all samples, including those that the recipe rejects for their mismatch. Otherwise
    they cover the first mini-batch. If older weights sampled some tokens, mismatch/lag_<k> is the mean |log-prob
    difference| of those that were sampled k versions earlier.
    """
    batch, logprobs = sampled.batch, learned.batch.old_logprobs
    if not learner_computes_old_logprobs(config):
        if not updates:
            return {}
        batch, logprobs = updates[0].minibatch.batch, updates[0].logprobs
    assert logprobs is not None and batch.rollout_logprobs is not None and batch.weight_versions is not None
    sums = Sums(ranks)
    add_mismatch(sums, logprobs, batch.rollout_logprobs, batch.drawn_mask)
    max_staleness = config.schedule.max_staleness
    lags = range(max_staleness + 1) if max_staleness else ()
    for lag in lags:
        has_lag = (batch.drawn_mask > 0) & (step - batch.weight_versions == lag)
        sums.add(f"lag_{lag}", (logprobs - batch.rollout_logprobs)[has_lag].abs())
    metrics = mismatch_metrics(sums.reduce())
    mean_by_lag = {lag: sums.mean(f"lag_{lag}") for lag in lags if f"lag_{lag}" in sums}
    if mean_by_lag.keys() <= {0}:  # no token is stale
        return metrics
    return metrics | {f"mismatch/lag_{lag}": mean for lag, mean in mean_by_lag.items()}


def learner_computes_old_logprobs(config: Config) -> bool:
    """Return whether the learner computes old log-probs for all samples of a step, instead of none or the engine's."""
    return config.recipe.old_policy != "rollout" and config.recipe.uses_old_logprobs(config.updates_per_step)
