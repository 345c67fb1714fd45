"""Corrections for rollout engine and trainer computing different log-probs with the same weights.

Truncated importance sampling (TIS): Yao et al., "Your efficient RL framework secretly brings you off-policy RL
training", 2025; IcePop: Ling team, 2025, arXiv 2510.18855; rejection by sequence and by geometric mean: Liu et al.,
"When speed kills stability", 2025.
"""

import torch
from torch import Tensor

from megarl.algorithms.reductions import Sums
from megarl.ops.rules import LOG_RATIO_LIMIT
from megarl.recipes.recipe import Recipe
from megarl.types import Metrics


def mismatch_weights(
    recipe: Recipe, old_logprobs: Tensor, rollout_logprobs: Tensor, mask: Tensor, sequence: Tensor
) -> Tensor:
    """f[T]: the factor by which each token's objective is multiplied; 0 off the mask.

    Args:
        old_logprobs, rollout_logprobs: f[T], by the trainer and by the engine, with the same weights.
        mask: f[T], 1 on response tokens.
        sequence: i64[T], which response each token belongs to.

    If the recipe only rejects responses, the factors are `accepted`.
    """
    if recipe.mismatch == "none":
        return accepted(recipe, old_logprobs, rollout_logprobs, mask, sequence)
    log_ratio = (old_logprobs - rollout_logprobs) * mask
    if recipe.mismatch == "seq_tis":
        log_ratio = sequence_sum(log_ratio, sequence)
    return token_weights(recipe, log_ratio) * mask


def token_weights(recipe: Recipe, log_ratio: Tensor) -> Tensor:
    """Return the truncated or masked ratios of `recipe.mismatch`, from log-ratios of the trainer to the engine."""
    ratio = log_ratio.clamp(max=LOG_RATIO_LIMIT).exp()
    if recipe.mismatch == "token_icepop":
        return ratio * _inside(ratio, recipe.mismatch_low, recipe.mismatch_high)
    return ratio.clamp(max=recipe.mismatch_high)


def accepted(recipe: Recipe, old_logprobs: Tensor, rollout_logprobs: Tensor, mask: Tensor, sequence: Tensor) -> Tensor:
    """f[T]: the mask without the responses that the recipe rejects; these leave the loss and its denominator.

    Takes the arguments of `mismatch_weights`.
    """
    if recipe.rejection == "none":
        return mask
    log_ratio = (old_logprobs - rollout_logprobs) * mask
    if recipe.rejection == "sequence":
        log_ratio = sequence_sum(log_ratio, sequence)
    else:
        log_ratio = sequence_mean(log_ratio, mask, sequence)
    return _inside(log_ratio.clamp(max=LOG_RATIO_LIMIT).exp(), recipe.rejection_low, recipe.rejection_high) * mask


def sampler_or_own(rollout_logprobs: Tensor, old_logprobs: Tensor, off_policy: Tensor | None) -> Tensor:
    """f[T]: the engine's log-probs, and on the tokens of `off_policy` samples the old policy's.

    Built-in terms treat those samples as the old policy's: their ratios start at 1, without correction.
    """
    return rollout_logprobs if off_policy is None else torch.where(off_policy > 0, old_logprobs, rollout_logprobs)


def _inside(ratio: Tensor, low: float, high: float) -> Tensor:
    """f[T]: 1 where low <= ratio <= high, else 0."""
    return ((ratio >= low) & (ratio <= high)).to(ratio)


def add_mismatch(sums: Sums, logprobs: Tensor, rollout_logprobs: Tensor, mask: Tensor) -> None:
    """Add to `sums` what `mismatch_metrics` needs, from log-probs of the same tokens by learner and engine, all [T]."""
    response = (mask > 0).nonzero().flatten()
    log_ratio = logprobs[response].double() - rollout_logprobs[response].double()
    sums.add("mismatch/difference", log_ratio.abs(), quantiles=True)
    sums.add("mismatch/log_ratio", log_ratio, log_weights=True)
    sums.add("mismatch/k3", log_ratio.expm1() - log_ratio)


def mismatch_metrics(sums: Sums) -> Metrics:
    """Return how far the engine's log-probs are from the learner's, on the same tokens under the same weights.

    p99 is exact up to sums.QUANTILE_ERROR. The effective sample size is that of the weights exp(learner - engine), as a
    fraction; 1 is perfect agreement.
    """
    difference, log_ratio = "mismatch/difference", "mismatch/log_ratio"
    if difference not in sums:
        return {}
    return {
        "mismatch/mean": sums.mean(difference),
        "mismatch/p99": sums.quantile(difference, 0.99),
        "mismatch/max": sums.max(difference),
        "mismatch/k3": sums.mean("mismatch/k3"),
        "mismatch/effective_sample_size": sums.effective_sample_size(log_ratio) / sums.count(log_ratio),
    }


def sequence_mean(values: Tensor, mask: Tensor, sequence: Tensor) -> Tensor:
    """f[T]: for each token, the mean over the response tokens of its sequence."""
    return sequence_sum(values * mask, sequence) / sequence_sum(mask, sequence).clamp(min=1)


def sequence_sum(values: Tensor, sequence: Tensor) -> Tensor:
    """f[T]: for each token, the sum over its sequence; the indices in `sequence` start at 0 and are below T."""
    return torch.zeros_like(values).index_add(0, sequence, values)[sequence]
