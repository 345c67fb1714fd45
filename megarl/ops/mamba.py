"""The convolution and the scan of Mamba-2: flash-linear-attention's kernels on GPUs, and torch elsewhere.

fp32 runs use torch on GPUs too, since those kernels would multiply in TF32. A packed sequence, or a segment of
a prefix tree, sees only its own context.
"""

from collections.abc import Callable
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor

from megarl.ops.delta_rule import CHUNK, causal_conv1d, scan_each_sequence
from megarl.ops.fla_tuning import tune_for_two_lengths
from megarl.ops.implementation import uses_recurrent_kernels
from megarl.ops.recurrent_tree import Packing, run_recurrent


def convolve(x: Tensor, weight: Tensor, bias: Tensor, packing: Packing | None) -> Tensor:
    """Convolve each channel with its last W tokens, then apply SiLU: x [B, T, D], weight [D, W] -> [B, T, D]."""
    kernels = _kernels_for(x)
    kernel = partial(kernels[0] if kernels else causal_conv1d, activation="silu")
    return run_recurrent(kernel, packing, [x], [weight, bias], width=weight.size(1))


def scan(x: Tensor, steps: Tensor, rates: Tensor, b: Tensor, c: Tensor, packing: Packing | None) -> Tensor:
    """x [B, T, H, P], steps f32[B, T, H], rates f32[H], b and c [B, T, groups, N] -> [B, T, H, P]

    Each head has a state S [N, P] that starts at zero. A token sets S <- exp(step rate) S + step b x^T, and reads
    S^T c. That is linear attention with a decay for each head, with c as queries and b as keys.
    """
    return run_recurrent(_scan, packing, [x, steps, b, c], [rates])


def _scan(
    x: Tensor, steps: Tensor, b: Tensor, c: Tensor, rates: Tensor, **options: Any
) -> tuple[Tensor, Tensor | None]:
    queries, keys = (part.repeat_interleave(x.size(2) // part.size(2), dim=2) for part in (c, b))
    kernels = _kernels_for(x)
    kernel = kernels[1] if kernels else chunk_simple_gla
    return kernel(queries, keys, (x * steps[..., None]).to(x.dtype), steps * rates, scale=1.0, **options)


def chunk_simple_gla(
    q: Tensor,
    k: Tensor,
    v: Tensor,
    g: Tensor,
    scale: float,
    initial_state: Tensor | None = None,
    output_final_state: bool = False,
    cu_seqlens: Tensor | None = None,
    cu_seqlens_cpu: Tensor | None = None,
) -> tuple[Tensor, Tensor | None]:
    """Return what flash-linear-attention's function of this name does with a scale of 1, computed in float32."""
    assert scale == 1
    ends = cu_seqlens if cu_seqlens_cpu is None else cu_seqlens_cpu
    return scan_each_sequence(_in_chunks, [q, k, v, g], ends, initial_state, output_final_state)


def _in_chunks(state: Tensor, q: Tensor, k: Tensor, v: Tensor, g: Tensor) -> tuple[Tensor, Tensor]:
    """The chunkwise form: attention within a chunk, and a state from one chunk to the next."""
    outputs = []
    chunks = (x.transpose(1, 2).split(CHUNK, dim=2) for x in (q, k, v, g[..., None]))
    for q, k, v, g in zip(*chunks, strict=True):
        kept = g.cumsum(2).exp()  # [B, H, C, 1]: the share of the chunk's first state that reaches each token
        # [B, H, C, C]: the share of token j's value that reaches token i. Differences of one cumsum would cancel.
        reaching = g.expand(-1, -1, -1, g.size(2)).tril(-1).cumsum(2).exp().tril()
        outputs.append(kept * (q @ state) + (reaching * (q @ k.mT)) @ v)
        state = kept[:, :, -1:] * state + (reaching[:, :, -1:] * k.mT) @ v
    return torch.cat(outputs, dim=2).transpose(1, 2), state


def has_kernels() -> bool:
    return _kernels() is not None


@cache
def _kernels() -> tuple[Callable[..., Any], Callable[..., Any]] | None:
    try:
        from fla.modules.convolution import causal_conv1d as convolution
        from fla.ops.simple_gla import chunk_simple_gla as simple_gla
    except ImportError:
        return None
    tune_for_two_lengths()
    return convolution, simple_gla


def _kernels_for(x: Tensor) -> tuple[Callable[..., Any], Callable[..., Any]] | None:
    return _kernels() if uses_recurrent_kernels(x) else None
