"""The formulas of a token's loss and its derivatives, written once for torch and for Triton.

They use only arithmetic, comparisons and functions that `xp` has in both: torch runs this file on tensors, and
`kernels.py` compiles the same lines into the epilogue with `xp` = triton.language. Arguments in capitals are strings or
booleans that are known when the kernel is compiled. All other arguments are per token, or numbers.
"""

from typing import NamedTuple

import torch as xp

LOG_RATIO_LIMIT = 20.0  # nats; a larger log-ratio tells nothing more, and its exp could overflow
FUSED_CLIPS = ("none", "ppo", "cispo", "token_log", "sapo", "dppo_tv", "dppo_kl")  # others: recipes/clips.py alone


class Rule(NamedTuple):
    """The constants of a token's loss, named as in a recipe."""

    ratio: str = "none"
    clip: str = "none"
    clip_low: float = 0.2
    clip_high: float = 0.2
    dual_clip: float | None = None
    sapo_tau_positive: float = 1.0
    sapo_tau_negative: float = 1.0
    ratio_cap: float = 1.0  # of dppo_tv and dppo_kl
    log_ratio_limit: float = LOG_RATIO_LIMIT
    kl_estimator: str = "k3"
    kl_coef: float = 0.0
    entropy_coef: float = 0.0

    @property
    def of_objective(self) -> tuple:
        """The arguments of `clipped_objective` that follow the tokens' values."""
        edges = (self.clip_low, self.clip_high, self.dual_clip or 0.0)
        numbers = (*edges, self.sapo_tau_positive, self.sapo_tau_negative, self.ratio_cap, self.log_ratio_limit)
        return *numbers, self.ratio, self.clip, self.dual_clip is not None


def clipped_objective(
    logprob,
    log_ratio,
    advantage,
    low,
    high,
    dual_clip,
    sapo_tau_positive,
    sapo_tau_negative,
    ratio_cap,
    log_ratio_limit,
    RATIO,
    CLIP,
    DUAL,
):
    """Return what to maximise: (value, d/d logprob, d/d log_ratio, held from below, held from above).

    `logprob` is the policy's; `log_ratio` is its difference from the old policy's, for the sequence if the ratio is a
    sequence's. A token is held if the clip affects it; exactly at a bound it isn't.

    PPO's clip: arXiv 1707.06347, equation 7; dual clip: 1912.09729, equation 4; cispo: 2506.13585, equation 4; sapo:
    2511.20347; dppo_tv and dppo_kl: 2602.04879. token_log (GMPO, 2507.20673) clips before the ratio is formed.
    """
    good = advantage > 0
    bad = advantage < 0
    never = advantage != advantage
    if RATIO == "none":
        return advantage * logprob, advantage, advantage * 0.0, never, never

    bounded = xp.where(log_ratio > log_ratio_limit, log_ratio_limit, log_ratio)
    ratio = xp.exp(bounded)
    by_ratio = xp.where(log_ratio > log_ratio_limit, 0.0, ratio * advantage)
    if CLIP == "cispo":
        below = ratio < 1 - low
        above = ratio > 1 + high
        weight = xp.where(above, 1 + high, xp.where(below, 1 - low, ratio)) * advantage
        return weight * logprob, weight, advantage * 0.0, (good | bad) & below, (good | bad) & above
    if CLIP == "dppo_tv" or CLIP == "dppo_kl":
        now = xp.exp(logprob)
        before = xp.exp(logprob - log_ratio)
        moved = now - before
        if CLIP == "dppo_kl":  # divergence between the token and all others, with the sign of the token's move
            others = xp.log(xp.where(before < 1, 1 - before, 1e-12)) - xp.log(xp.where(now < 1, 1 - now, 1e-12))
            divergence = (1 - before) * others - before * log_ratio
            moved = xp.where(moved < 0, -divergence, divergence)
        below = bad & (moved < -low)
        above = good & (moved > high)
        weight = xp.where(ratio > ratio_cap, ratio_cap, ratio) * advantage
        weight = xp.where(below | above, 0.0, weight)
        return weight * logprob, weight, advantage * 0.0, below, above
    if CLIP == "sapo":
        tau = xp.where(good, sapo_tau_positive, advantage * 0.0 + sapo_tau_negative)  # in the tokens' type
        gate = xp.sigmoid(tau * (ratio - 1))
        return 4 / tau * gate * advantage, advantage * 0.0, 4 * gate * (1 - gate) * by_ratio, never, never
    value = ratio * advantage
    if CLIP == "ppo":
        below = bad & (ratio < 1 - low)
        above = good & (ratio > 1 + high)
        value = xp.where(below, (1 - low) * advantage, value)
        value = xp.where(above, (1 + high) * advantage, value)
        if DUAL:
            far = bad & (ratio > dual_clip)
            value = xp.where(far, dual_clip * advantage, value)
            above = above | far
        return value, advantage * 0.0, xp.where(below | above, 0.0, by_ratio), below, above
    return value, advantage * 0.0, by_ratio, never, never


def kl_estimate(logprob, ref_logprob, log_ratio_limit, ESTIMATOR):
    """Return an estimate of KL(policy || reference) at a sampled token, and its derivative: (value, d/d logprob).

    The estimators are Schulman's k1, k2 and k3. The gradient of k1 itself doesn't depend on the reference and is 0 on
    average. So k1 gives only the value, and k2 the gradient, which on average is that of the KL (arXiv 2506.09477). k3
    is held constant where its exponential would grow beyond bounds, with the policy far below the reference.
    """
    log_ratio = logprob - ref_logprob
    if ESTIMATOR == "k1":
        return log_ratio, log_ratio
    if ESTIMATOR == "k2":
        return 0.5 * log_ratio * log_ratio, log_ratio
    inverse = -log_ratio
    held = inverse > log_ratio_limit
    inverse = xp.where(held, log_ratio_limit, inverse)
    ratio = xp.exp(inverse)
    # Near 0, exp(x) - x - 1 is all rounding error, and Triton has no expm1. There, its series is exact to 1e-12.
    is_small = xp.abs(inverse) < 0.1
    x = xp.where(is_small, inverse, 0.0)
    series = x * x / 2 * (1 + x / 3 * (1 + x / 4 * (1 + x / 5 * (1 + x / 6 * (1 + x / 7 * (1 + x / 8))))))
    value = xp.where(is_small, series, ratio - inverse - 1)
    return value, xp.where(is_small, -(series + x), xp.where(held, 0.0, 1 - ratio))
