"""The clip rules: the values of `recipe.clip`, each a torch function under autograd, with its constraints.

A rule's function takes the recipe and f[T] tensors: the policy's log-probs, their log-ratio to the old policy (of the
token or its sequence, by `recipe.ratio`, and at most LOG_RATIO_LIMIT), and the advantages. It must be elementwise.
The loss of the rules in `ops.rules.FUSED_CLIPS` takes the fused kernel instead, which tests compare with these.
"""

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:  # configs are validated against these rules, without torch
    from torch import Tensor


class Surrogate(NamedTuple):
    value: Tensor  # f[T]; a token's objective is this times its advantage
    below: Tensor | None = None  # bool[T], for the clip fractions of a rule with bounds: clipped from below
    above: Tensor | None = None


class ClipRule(NamedTuple):
    surrogate: Callable[[Any, Tensor, Tensor, Tensor], Surrogate]
    ratio: str | None = "token"  # the recipe.ratio that it needs; None: any
    fields: tuple[str, ...] = ()  # the recipe's fields that it reads; they are ignored, with a warning, without it
    bounds: tuple[float, float] = (0.2, 0.2)  # defaults of clip_low and clip_high, as published
    sequence_bounds: tuple[float, float] | None = None  # those for a sequence's ratio, if they differ
    below_one: tuple[str, ...] = ()  # the bounds that clip nothing from 1 on
    is_of_ratio: bool = True  # whether a token's weight follows from its ratio and advantage alone, as centering needs


def unclipped(r: Any, logprobs: Tensor, log_ratio: Tensor, advantages: Tensor) -> Surrogate:
    return Surrogate(logprobs if r.ratio == "none" else log_ratio.exp())


def ppo(r: Any, logprobs: Tensor, log_ratio: Tensor, advantages: Tensor) -> Surrogate:
    """arXiv 1707.06347, equation 7; the dual clip: 1912.09729, equation 4."""
    ratio, good, bad = log_ratio.exp(), advantages > 0, advantages < 0
    below, above = bad & (ratio < 1 - r.clip_low), good & (ratio > 1 + r.clip_high)
    far = bad & (ratio > (r.dual_clip or math.inf))
    value = ratio.masked_fill(below, 1 - r.clip_low).masked_fill(above, 1 + r.clip_high)
    return Surrogate(value.masked_fill(far, r.dual_clip or 0.0), below, above | far)


def cispo(r: Any, logprobs: Tensor, log_ratio: Tensor, advantages: Tensor) -> Surrogate:
    """arXiv 2506.13585, equation 4."""
    ratio, learns = log_ratio.detach().exp(), advantages != 0
    weight = ratio.clamp(1 - r.clip_low, 1 + r.clip_high)
    return Surrogate(weight * logprobs, learns & (ratio < weight), learns & (ratio > weight))


def sapo(r: Any, logprobs: Tensor, log_ratio: Tensor, advantages: Tensor) -> Surrogate:
    """arXiv 2511.20347."""
    tau = advantages.new_full(advantages.shape, r.sapo_tau_negative).masked_fill(advantages > 0, r.sapo_tau_positive)
    return Surrogate(4 / tau * (tau * (log_ratio.exp() - 1)).sigmoid())


def dppo(r: Any, logprobs: Tensor, log_ratio: Tensor, advantages: Tensor) -> Surrogate:
    """arXiv 2602.04879: mask the tokens that have moved too far, by total variation or by binary KL."""
    now, before = logprobs.exp(), (logprobs - log_ratio).exp()
    moved = now - before
    if r.clip == "dppo_kl":
        rest_now, rest_before = ((1 - p).where(p < 1, 1e-12).log() for p in (now, before))
        divergence = (1 - before) * (rest_before - rest_now) - before * log_ratio
        moved = (-divergence).where(moved < 0, divergence)
    below, above = (advantages < 0) & (moved < -r.clip_low), (advantages > 0) & (moved > r.clip_high)
    weight = log_ratio.detach().exp().clamp(max=r.ratio_cap).masked_fill(below | above, 0.0)
    return Surrogate(weight * logprobs, below, above)


CLIP_BOUNDS = ("clip_low", "clip_high")
CLIP_RULES = {
    "none": ClipRule(unclipped, None),
    "ppo": ClipRule(ppo, None, (*CLIP_BOUNDS, "dual_clip"), sequence_bounds=(3e-4, 4e-4), below_one=("clip_low",)),
    "cispo": ClipRule(cispo, "token", CLIP_BOUNDS, (1.0, 0.2)),
    "token_log": ClipRule(unclipped, "sequence", CLIP_BOUNDS, (0.4, 0.4), is_of_ratio=False),  # see `log_ratio_of`
    "sapo": ClipRule(sapo, "token", ("sapo_tau_positive", "sapo_tau_negative")),
    "dppo_tv": ClipRule(
        dppo, "token", (*CLIP_BOUNDS, "ratio_cap"), (0.15, 0.15), below_one=CLIP_BOUNDS, is_of_ratio=False
    ),
    "dppo_kl": ClipRule(dppo, "token", (*CLIP_BOUNDS, "ratio_cap"), (0.05, 0.05), is_of_ratio=False),
}
