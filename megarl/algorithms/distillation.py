"""The KL from the policy to a teacher of whom only the likeliest tokens are known."""

import torch
from torch import Tensor

from megarl.ops.rules import LOG_RATIO_LIMIT, kl_estimate

LEAST_REST = 1e-6  # a probability that float32 can still tell from 0 beside the others


def top_k_kl(logprobs: Tensor, teacher: Tensor) -> Tensor:
    """f[T]: KL(policy || teacher) over the teacher's k likeliest tokens and, as one more outcome, all the others.

    It is at most the full KL, and equal to it if k is the whole vocabulary. Renormalising both over the k tokens would
    leave the policy free to put its mass elsewhere.

    Args:
        logprobs, teacher: f[T, k], of these tokens, each normalised over its whole vocabulary. Where `teacher` is -inf,
            no token is listed.
    """
    is_listed = teacher > -torch.inf
    own, other = (torch.where(is_listed, values, 0.0) for values in (logprobs, teacher))
    shares = own.exp() * is_listed
    rest, of_teacher = ((1 - part.sum(-1)).clamp(min=LEAST_REST) for part in (shares, teacher.exp()))
    return _kl_terms(own, other).sum(-1) + _kl_terms(rest.log(), of_teacher.log())


def _kl_terms(own: Tensor, other: Tensor) -> Tensor:
    """Return p log(p / q) + q - p from log p and log q. These terms are never negative, and sum to the KL."""
    k3, _ = kl_estimate(own, other, LOG_RATIO_LIMIT, "k3")
    beyond_limit = other.exp() + own.exp() * (own - other - 1)
    return torch.where(other - own > LOG_RATIO_LIMIT, beyond_limit, own.exp() * k3)


def within_grammar(ids: Tensor, teacher: Tensor, rows: Tensor, table: Tensor) -> Tensor:
    """f[T, k]: the teacher's log-probs of its likeliest `ids`, renormalised without those that a grammar forbids.

    `rows` and `table` are as from `Batch.allowed`. The teacher's unlisted tokens all count as allowed.
    """
    is_allowed = (table[rows[:, None], ids // 8] >> ids % 8) & 1 > 0
    shares = teacher.exp()
    left = (shares * is_allowed).sum(-1, keepdim=True) + (1 - shares.sum(-1, keepdim=True)).clamp(min=LEAST_REST)
    return torch.where(is_allowed, teacher - left.log() * (rows > 0)[:, None], -torch.inf)
