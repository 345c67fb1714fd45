"""Attention of each query to a list of keys, in time and memory that are linear in the queries.

The torch functions here are the reference of sparse_kernels.py, and what CPUs and float32 use.
"""

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from megarl.ops.implementation import uses_sparse_kernels
from megarl.ops.regather import add_rows

GATHERED = 1 << 24  # values of keys that the torch functions hold at a time


def sparse_attention(query: Tensor, key: Tensor, value: Tensor, listed: Tensor, counts: Tensor, scale: float) -> Tensor:
    """query [Q, n, D], key and value [T, g, D] -> [Q, n, D]

    Query i sees the keys listed[i, :counts[i]], at least one: i32[Q, W] and i32[Q]. The rest of a list is ignored.
    """
    output: Tensor = _SparseAttention.apply(query, key, value, listed, counts, scale)
    return output


class _SparseAttention(torch.autograd.Function):
    """The backward pass gathers the keys and computes the scores again."""

    @staticmethod
    def forward(
        ctx: Any, query: Tensor, key: Tensor, value: Tensor, listed: Tensor, counts: Tensor, scale: float
    ) -> Tensor:
        forward, ctx.run_backward = attend, attend_backward
        if uses_sparse_kernels(query):
            from megarl.ops import sparse_kernels

            forward, ctx.run_backward = sparse_kernels.attend, sparse_kernels.attend_backward
        inputs = [x.contiguous() for x in (query, key, value, listed, counts)]
        output, normaliser = forward(inputs[0], inputs[1], inputs[2], inputs[3], inputs[4], scale)
        ctx.save_for_backward(*inputs, output, normaliser)
        ctx.scale = scale
        return output

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        *inputs, output, normaliser = ctx.saved_tensors
        by_query, by_key, by_value = ctx.run_backward(*inputs, ctx.scale, output, normaliser, grad.contiguous())
        return by_query, by_key.to(grad.dtype), by_value.to(grad.dtype), None, None, None


def attend(
    query: Tensor, key: Tensor, value: Tensor, listed: Tensor, counts: Tensor, scale: float
) -> tuple[Tensor, Tensor]:
    """Return the output, and the log-sum-exp of each head's scores: f32[Q, n]."""
    output = torch.empty_like(query)
    normaliser = query.new_empty(query.shape[:2], dtype=_wide(query))
    for rows, index, _, _, scores in _tiles(query, key, listed, counts, scale):
        normaliser[rows] = scores.logsumexp(-1).flatten(1)
        values = value[index].to(scores.dtype)
        output[rows] = torch.einsum("qghw,qwgd->qghd", scores.softmax(-1), values).flatten(1, 2)
    return output, normaliser


def attend_backward(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    listed: Tensor,
    counts: Tensor,
    scale: float,
    output: Tensor,
    normaliser: Tensor,
    grad: Tensor,
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the gradients of query, key and value; the last two in float32 at least."""
    by_query = torch.empty_like(query)
    by_key, by_value = (torch.zeros_like(x, dtype=_wide(x)) for x in (key, value))
    for rows, index, queries, keys, scores in _tiles(query, key, listed, counts, scale):
        weights = (scores - normaliser[rows].view(*scores.shape[:-1], 1)).exp()
        upstream = grad[rows].view(queries.shape).to(scores.dtype)
        by_weights = torch.einsum("qghd,qwgd->qghw", upstream, value[index].to(scores.dtype))
        by_scores = scale * weights * (by_weights - (weights * by_weights).sum(-1, keepdim=True))
        by_query[rows] = torch.einsum("qghw,qwgd->qghd", by_scores, keys).flatten(1, 2)
        add_rows(by_key, index.flatten(), torch.einsum("qghw,qghd->qwgd", by_scores, queries))
        add_rows(by_value, index.flatten(), torch.einsum("qghw,qghd->qwgd", weights, upstream))
    return by_query, by_key, by_value


def _tiles(
    query: Tensor, key: Tensor, listed: Tensor, counts: Tensor, scale: float
) -> Iterator[tuple[slice, Tensor, Tensor, Tensor, Tensor]]:
    """Yield for some rows at a time: the rows, their keys' indices [q, W], queries [q, g, n/g, D], keys [q, W, g, D]
    and scores [q, g, n/g, W]. The ignored entries of a list stand for its first, and have the score -inf."""
    columns = torch.arange(listed.size(1), device=listed.device)
    height = max(GATHERED // (len(columns) * key[0].numel()), 1)
    for first in range(0, len(query), height):
        rows = slice(first, first + height)
        is_ignored = columns >= counts[rows, None]
        index = torch.where(is_ignored, listed[rows, :1], listed[rows]).long()
        queries, keys = query[rows].unflatten(1, (key.size(1), -1)).to(_wide(query)), key[index].to(_wide(query))
        scores = scale * torch.einsum("qghd,qwgd->qghw", queries, keys)
        yield rows, index, queries, keys, scores.masked_fill(is_ignored[:, None, None], -torch.inf)


def _wide(x: Tensor) -> torch.dtype:
    return torch.promote_types(x.dtype, torch.float32)
