"""sparse_attention.py's two functions as Triton kernels.

A program takes one query token and one key-value head. It gathers each listed key once, for all query heads of the
group. Megatron's kernels for DSA take lists of at most 2,048 keys, three fewer than Qwen4's, and gather for each head.
The backward pass computes the scores again, and sums the gradients of keys and values by float32 atomics, in no fixed
order.
"""

from typing import Any

import torch
import triton
import triton.language as tl
from torch import Tensor

LEAST_TILE = 16  # of tl.dot's operands
FORWARD = {"KEYS": 64, "num_warps": 4, "num_stages": 2}
BACKWARD = {"KEYS": 16, "num_warps": 8, "num_stages": 2}


@triton.jit
def attend_kernel(  # type: ignore[no-untyped-def]
    query, key, value, listed, counts, output, normaliser, scale, width,
    GROUPS: tl.constexpr, HEADS: tl.constexpr, DIM: tl.constexpr,
    HEAD_TILE: tl.constexpr, DIM_TILE: tl.constexpr, KEYS: tl.constexpr,
):  # fmt: skip
    token, group = tl.program_id(0).to(tl.int64), tl.program_id(1)
    heads, dims = tl.arange(0, HEAD_TILE), tl.arange(0, DIM_TILE)[None, :]
    rows = (token * GROUPS + group) * HEADS + heads
    is_query = (heads < HEADS)[:, None] & (dims < DIM)
    queries = tl.load(query + rows[:, None] * DIM + dims, is_query, 0.0)
    count = tl.load(counts + token)
    largest = tl.full([HEAD_TILE], -float("inf"), tl.float32)
    total = tl.zeros([HEAD_TILE], tl.float32)
    summed = tl.zeros([HEAD_TILE, DIM_TILE], tl.float32)
    for first in range(0, count, KEYS):
        columns = first + tl.arange(0, KEYS)
        is_listed = columns < count
        index = tl.load(listed + token * width + columns, is_listed, 0).to(tl.int64)
        places = (index[:, None] * GROUPS + group) * DIM + dims
        is_key = is_listed[:, None] & (dims < DIM)
        scores = scale * tl.dot(queries, tl.trans(tl.load(key + places, is_key, 0.0)))
        scores = tl.where(is_listed[None, :], scores, -float("inf"))
        new_largest = tl.maximum(largest, tl.max(scores, 1))
        decay, weights = tl.exp(largest - new_largest), tl.exp(scores - new_largest[:, None])
        values = tl.load(value + places, is_key, 0.0)
        summed = summed * decay[:, None] + tl.dot(weights.to(values.dtype), values)
        total, largest = total * decay + tl.sum(weights, 1), new_largest
    tl.store(output + rows[:, None] * DIM + dims, summed / total[:, None], is_query)
    tl.store(normaliser + rows, largest + tl.log(total), heads < HEADS)


@triton.jit
def attend_backward_kernel(  # type: ignore[no-untyped-def]
    query, key, value, listed, counts, output, normaliser, grad, by_query, by_key, by_value, scale, width,
    GROUPS: tl.constexpr, HEADS: tl.constexpr, DIM: tl.constexpr,
    HEAD_TILE: tl.constexpr, DIM_TILE: tl.constexpr, KEYS: tl.constexpr,
):  # fmt: skip
    token, group = tl.program_id(0).to(tl.int64), tl.program_id(1)
    heads, dims = tl.arange(0, HEAD_TILE), tl.arange(0, DIM_TILE)[None, :]
    rows = (token * GROUPS + group) * HEADS + heads
    of_query, is_query = rows[:, None] * DIM + dims, (heads < HEADS)[:, None] & (dims < DIM)
    queries, upstream = tl.load(query + of_query, is_query, 0.0), tl.load(grad + of_query, is_query, 0.0)
    mean = tl.sum(upstream.to(tl.float32) * tl.load(output + of_query, is_query, 0.0).to(tl.float32), 1)
    log_total = tl.load(normaliser + rows, heads < HEADS, 0.0)
    count = tl.load(counts + token)
    summed = tl.zeros([HEAD_TILE, DIM_TILE], tl.float32)
    for first in range(0, count, KEYS):
        columns = first + tl.arange(0, KEYS)
        is_listed = columns < count
        index = tl.load(listed + token * width + columns, is_listed, 0).to(tl.int64)
        places = (index[:, None] * GROUPS + group) * DIM + dims
        is_key = is_listed[:, None] & (dims < DIM)
        keys, values = tl.load(key + places, is_key, 0.0), tl.load(value + places, is_key, 0.0)
        weights = tl.exp(scale * tl.dot(queries, tl.trans(keys)) - log_total[:, None])
        weights = tl.where(is_listed[None, :], weights, 0.0)
        by_scores = (scale * weights * (tl.dot(upstream, tl.trans(values)) - mean[:, None])).to(keys.dtype)
        summed += tl.dot(by_scores, keys)
        tl.atomic_add(by_key + places, tl.dot(tl.trans(by_scores), queries), is_key, sem="relaxed")
        tl.atomic_add(by_value + places, tl.dot(tl.trans(weights.to(keys.dtype)), upstream), is_key, sem="relaxed")
    tl.store(by_query + of_query, summed, is_query)


def attend(
    query: Tensor, key: Tensor, value: Tensor, listed: Tensor, counts: Tensor, scale: float
) -> tuple[Tensor, Tensor]:
    output, normaliser = torch.empty_like(query), query.new_empty(query.shape[:2], dtype=torch.float32)
    tensors = query, key, value, listed, counts, output, normaliser
    attend_kernel[len(query), key.size(1)](*tensors, scale, listed.size(1), **sizes(query, key), **FORWARD)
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
    by_query = torch.empty_like(query)
    by_key, by_value = (torch.zeros_like(x, dtype=torch.float32) for x in (key, value))
    tensors = query, key, value, listed, counts, output, normaliser, grad, by_query, by_key, by_value
    attend_backward_kernel[len(query), key.size(1)](*tensors, scale, listed.size(1), **sizes(query, key), **BACKWARD)
    return by_query, by_key, by_value


def sizes(query: Tensor, key: Tensor) -> dict[str, Any]:
    """Return both kernels' constants."""
    groups, dim = key.shape[1:]
    heads = query.size(1) // groups
    head_tile, dim_tile = (max(triton.next_power_of_2(size), LEAST_TILE) for size in (heads, dim))
    return {"GROUPS": groups, "HEADS": heads, "DIM": dim, "HEAD_TILE": head_tile, "DIM_TILE": dim_tile}
