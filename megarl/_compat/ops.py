"""The ops of release a33da4c over today's, which take neither a mask of rows (`keep`) nor padded columns (`valid`)."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar

import torch
from torch import Tensor

Op = TypeVar("Op", bound=Callable[..., Any])


def also_keep(op: Op) -> Op:
    """Let an op take its old arguments too. All are required, so their number tells the two forms apart."""
    old, count = _OLD[op.__name__], len(inspect.signature(op).parameters.keys() - {"soft_cap"})

    @wraps(op)
    def either(*arguments: Any, **named: Any) -> Any:
        is_old_form = len(arguments) + len(named.keys() - {"soft_cap"}) > count
        return old(op, *arguments, **named) if is_old_form else op(*arguments, **named)

    return either  # type: ignore[return-value]


def _logit_stats(
    op: Any, logits: Tensor, targets: Tensor, keep: Tensor | None, start: int, valid: int, inv_temperature: float
) -> Tensor:
    stats = op(logits[:, :valid], targets, start, inv_temperature)
    return stats if keep is None else stats.where(keep[:, None], stats.new_tensor([-torch.inf, 0, 0, -torch.inf]))


def _normalise(op: Any, stats: Tensor, keep: Tensor | None, inv_temperature: float) -> tuple[Tensor, ...]:
    return tuple(value if keep is None else value.where(keep, 0.0) for value in op(stats, inv_temperature))


def _logit_grad(
    op: Any,
    logits: Tensor,
    targets: Tensor,
    keep: Tensor | None,
    m: Tensor,
    log_s: Tensor,
    entropy: Tensor,
    by_logprob: Tensor,
    by_entropy: Tensor | None,
    start: int,
    valid: int,
    inv_temperature: float,
    out: Tensor,
) -> Tensor:
    if valid:
        given = (targets, m, log_s, entropy, by_logprob, by_entropy, start, inv_temperature)
        op(logits[:, :valid], *given, out[:, :valid])
    out[:, valid:] = 0
    return out if keep is None else out.masked_fill_(~keep[:, None], 0.0)


_OLD: dict[str, Callable[..., Any]] = {"logit_stats": _logit_stats, "normalise": _normalise, "logit_grad": _logit_grad}
