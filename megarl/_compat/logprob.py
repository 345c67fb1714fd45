"""Log-probs and entropies from materialised logits. The learner computes them from hidden states: ops/linear.py."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from megarl.ops.implementation import implementation
from megarl.ops.linear import VocabularySlice
from megarl.ops.tuning import tile


def logprob_and_entropy(
    logits: Tensor,
    targets: Tensor,
    *,
    keep: Tensor | None = None,
    tp_group: dist.ProcessGroup | None = None,
    vocab_size: int | None = None,
    temperature: float = 1.0,
    in_place: bool = False,
) -> tuple[Tensor, Tensor]:
    """Return (log-probs, entropies) of softmax(logits / temperature), each f32[...], in nats.

    Args:
        logits: [..., V/tp], this rank's shard of the vocabulary.
        targets: i64[...], global token ids.
        keep: bool[...]; where it is False both results are 0, whatever the logits are.
        tp_group: the tensor-parallel group; None: the logits are not sharded.
        vocab_size: columns from this id on are padding.
        in_place: allows the backward pass to overwrite the logits. It doesn't.
    """
    shard = VocabularySlice(logits.size(-1), tp_group, vocab_size)
    rows, ids = logits.reshape(-1, logits.size(-1))[:, : shard.valid], targets.reshape(-1)
    if keep is not None:
        rows, ids = rows[keep.reshape(-1)], ids[keep.reshape(-1)]
    values = _FromLogits.apply(rows.contiguous(), ids.contiguous(), shard, 1.0 / temperature)
    logprobs, entropies = (
        value.view(targets.shape) if keep is None else value.new_zeros(targets.shape).masked_scatter(keep, value)
        for value in values
    )
    return logprobs, entropies


def linear_stats(
    hidden: Tensor, weight: Tensor, targets: Tensor, start: int, valid: int, inv_temperature: float
) -> Tensor:
    """f32[T, 4]: `logit_stats` of hidden @ weight[:valid].T, with one tile of float32 logits in memory at a time."""
    ops, (rows, columns) = implementation(hidden), tile("forward", hidden.device)
    slices = []
    for number, part in enumerate(weight.detach()[:valid].split(columns)):
        matrix, first = part.float().T, start + number * columns
        tiles = zip(hidden.detach().split(rows), targets.split(rows), strict=True)
        slices.append(torch.cat([ops.logit_stats(h.float() @ matrix, ids, first, inv_temperature) for h, ids in tiles]))
    return ops.merge_stats(torch.stack(slices), inv_temperature)


class _FromLogits(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, logits: Tensor, targets: Tensor, shard: VocabularySlice, inv_temperature: float) -> Any:
        ops = implementation(logits)
        stats = shard.merge(ops.logit_stats(logits, targets, shard.start, inv_temperature), inv_temperature)
        logprob, entropy, log_s = ops.normalise(stats, inv_temperature)
        ctx.save_for_backward(logits, targets, stats[:, 0].clone(), log_s, entropy)
        ctx.constants = shard.start, inv_temperature
        return logprob, entropy

    @staticmethod
    def backward(ctx: Any, *slopes: Tensor) -> Any:
        logits = ctx.saved_tensors[0]
        grad = torch.empty_like(logits)
        if logits.numel():
            given = (*ctx.saved_tensors, *(slope.contiguous() for slope in slopes), *ctx.constants)
            implementation(logits).logit_grad(*given, grad)
        return grad, None, None, None
