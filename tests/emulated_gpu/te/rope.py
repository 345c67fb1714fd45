"""Fused rotary embeddings (pytorch/csrc/extensions/apply_rope.cpp)."""

from functools import partial

import torch

from emulated_gpu.te.base import check, empty, run, spans

__all__ = ["fused_rope_backward", "fused_rope_forward"]


def _rotate(sign, x, freqs, start_positions, qkv_format, interleaved, cu_seqlens, cp_size, cp_rank):
    packed = qkv_format == "NVTE_THD"
    check(start_positions is None and not interleaved and qkv_format != "NVTE_BSHD", "this variant has no stand-in")
    check(freqs.dim() == 4 and freqs.shape[1:3] == (1, 1), "freqs must be [S, 1, 1, D]")
    check(freqs.dtype is torch.float32, "freqs must be float32")
    check(x.dim() == (3 if packed else 4) and x.size(-1) >= freqs.size(3), "the input doesn't fit freqs")
    lengths = [end - start for start, end in spans(cu_seqlens)] if packed else [len(x) * cp_size]
    check(max(lengths) <= len(freqs), "a sequence is longer than freqs")
    check(sum(lengths) == len(x) * cp_size, "cu_seqlens doesn't cover the input")
    check(cp_size == 1 or not any(n % (2 * cp_size) for n in lengths), "lengths must be multiples of 2 x cp_size")

    def compute(x, freqs):
        positions = [torch.arange(length) for length in lengths]
        if cp_size > 1:  # a rank has a piece of each sequence's front, and one of its end
            positions = [p.view(2 * cp_size, -1)[[cp_rank, -1 - cp_rank]].flatten() for p in positions]
        angles = sign * freqs[torch.cat(positions)].flatten(0, 4 - x.dim())
        turned, rest = x.tensor_split([angles.size(-1)], -1)
        first, second = turned.chunk(2, -1)
        return [torch.cat([turned * angles.cos() + torch.cat([-second, first], -1) * angles.sin(), rest], -1)]

    return run("rope", [x, freqs], [empty(x.shape, x.dtype)], compute)[0]


fused_rope_forward, fused_rope_backward = partial(_rotate, 1), partial(_rotate, -1)
