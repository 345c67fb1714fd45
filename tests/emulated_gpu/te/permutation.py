"""The launchers of the Triton kernels that sort tokens by expert (pytorch/triton/permutation.py).

The first columns of a row_id_map hold, for each token and expert, the token's row in the permuted tensor, or -1.
"""

import torch

from emulated_gpu.te.base import check, empty, run

__all__ = [
    "make_chunk_sort_map",
    "make_row_id_map",
    "permute_with_mask_map",
    "sort_chunks_by_map",
    "unpermute_with_mask_map",
]


def make_row_id_map(routing_map, num_tokens, num_experts, num_out_tokens):
    check(routing_map.shape == (num_tokens, num_experts), "the routing map must be [tokens, experts]")

    def compute(routed):
        check(routed.sum() <= num_out_tokens, "the kernel would drop the routes beyond num_out_tokens")
        rows = routed.t().flatten().long().cumsum(0).view(num_experts, num_tokens).t() - 1
        return [torch.cat([torch.where(routed.bool(), rows, -1), rows.new_zeros(num_tokens, num_experts + 1)], 1)]

    return run("permute", [routing_map], [empty((num_tokens, 2 * num_experts + 1), torch.int32)], compute)[0]


def _routes(row_id_map, num_experts, num_rows):
    """Return (token, expert) of each row of the permuted tensor."""
    rows = row_id_map[:, :num_experts]
    token, expert = (rows >= 0).nonzero().unbind(1)
    check(len(token) == num_rows, f"{len(token)} routes for {num_rows} permuted rows")
    order = rows[token, expert].argsort()
    return token[order], expert[order]


def permute_with_mask_map(
    x, row_id_map, probs, scale, pad_offsets, num_tokens, num_experts, num_out_tokens, hidden_size, scale_hidden_dim
):
    check(scale is None and pad_offsets is None, "FP8 and padded permutations have no stand-in")
    check(x.shape == (num_tokens, hidden_size) and len(row_id_map) == num_tokens, "the input doesn't fit the map")
    check(probs is None or probs.shape == (num_tokens, num_experts), "probs must be [tokens, experts]")

    def compute(x, row_id_map, probs):
        token, expert = _routes(row_id_map, num_experts, num_out_tokens)
        return x[token], None if probs is None else probs[token, expert]

    outputs = [empty((num_out_tokens, hidden_size), x.dtype), _like(probs, [num_out_tokens])]
    out, permuted_probs = run("permute", [x, row_id_map, probs], outputs, compute)
    return out, None, permuted_probs


def unpermute_with_mask_map(x, row_id_map, merging_probs, probs, pad_offsets, num_tokens, num_experts, hidden_size):
    """Sum each token's rows, in float32 and in a fixed order."""
    check(merging_probs is None and pad_offsets is None, "weighted and padded permutations have no stand-in")
    check(x.dim() == 2 and x.size(1) == hidden_size and len(row_id_map) == num_tokens, "the input doesn't fit the map")

    def compute(x, row_id_map, probs):
        token, expert = _routes(row_id_map, num_experts, len(x))
        summed = torch.zeros(num_tokens, hidden_size).index_add(0, token, x)
        return summed, None if probs is None else torch.zeros(num_tokens, num_experts).index_put((token, expert), probs)

    outputs = [empty((num_tokens, hidden_size), x.dtype), _like(probs, (num_tokens, num_experts))]
    return run("permute", [x, row_id_map, probs], outputs, compute)


def make_chunk_sort_map(sizes, order, num_tokens, num_splits):
    """Return i32[tokens]: each row's place once the chunks are in this order."""
    check(sizes.shape == order.shape == (num_splits,), "sizes and order must have one entry for each chunk")

    def compute(sizes, order):
        check(sizes.sum() == num_tokens, "the chunks don't cover the tokens")
        chunks = torch.arange(num_tokens).split(sizes.tolist())
        return [torch.cat([chunks[i] for i in order.tolist()]).argsort()]

    return run("permute", [sizes, order], [empty([num_tokens], torch.int32)], compute)[0]


def sort_chunks_by_map(x, row_id_map, probs, num_tokens, hidden_size, is_forward):
    check(x.shape == (num_tokens, hidden_size) and len(row_id_map) == num_tokens, "the input doesn't fit the map")

    def compute(x, places, probs):
        source = places.argsort() if is_forward else places.long()
        return x[source], None if probs is None else probs[source]

    return run("permute", [x, row_id_map, probs], [empty(x.shape, x.dtype), _like(probs, [num_tokens])], compute)


def _like(probs, shape):
    return None if probs is None else empty(shape, probs.dtype)
