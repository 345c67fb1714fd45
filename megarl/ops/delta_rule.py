"""The three functions of a gated delta net (Yang et al., arXiv 2412.06464), with flash-linear-attention's signatures.

They compute in float32, one sequence at a time, so no state passes from one packed sequence to the next. CPUs and fp32
runs use them in place of that library's kernels.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor

CHUNK = 64  # tokens whose updates of the state are solved for at once


def l2norm(x: Tensor, eps: float = 1e-6) -> Tensor:
    """Scale the last dimension to length 1."""
    wide = x.float()
    return (wide * (wide.square().sum(-1, keepdim=True) + eps).rsqrt()).to(x.dtype)


def causal_conv1d(
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    activation: str = "silu",
    initial_state: None = None,
    output_final_state: bool = False,
    cu_seqlens: Tensor | None = None,
) -> tuple[Tensor, None]:
    """Convolve each channel with its last W tokens, then apply SiLU: x [B, T, D], weight [D, W] -> [B, T, D]."""
    assert activation in ("silu", "swish") and initial_state is None and not output_final_state
    convolved = of_each_sequence(partial(_convolve, weight.float()), [x], cu_seqlens)
    return F.silu(convolved if bias is None else convolved + bias).to(x.dtype), None


def chunk_gated_delta_rule(
    q: Tensor,
    k: Tensor,
    v: Tensor,
    g: Tensor,
    beta: Tensor,
    initial_state: None = None,
    output_final_state: bool = False,
    use_qk_l2norm_in_kernel: bool = False,
    cu_seqlens: Tensor | None = None,
) -> tuple[Tensor, None]:
    """q and k [B, T, H, K], v [B, T, H, V], g and beta [B, T, H] -> [B, T, H, V]

    Each head has a state S [K, V] that starts at zero. A token decays it, S <- exp(g) S, moves what it holds for k
    towards v, S <- S + beta k (v - S^T k)^T, and reads S^T q / sqrt(K).
    """
    assert initial_state is None and not output_final_state and not use_qk_l2norm_in_kernel
    return of_each_sequence(_delta_rule, [q, k, v, g, beta], cu_seqlens).to(v.dtype), None


def of_each_sequence(function: Callable[..., Tensor], tensors: list[Tensor], cu_seqlens: Tensor | None) -> Tensor:
    """Apply a function of tensors [B, T, ...] to each packed sequence, in float32."""
    lengths = [tensors[0].size(1)] if cu_seqlens is None else cu_seqlens.diff().tolist()
    sequences = zip(*(tensor.float().split(lengths, dim=1) for tensor in tensors), strict=True)
    return torch.cat([function(*sequence) for sequence in sequences], dim=1)


def _convolve(weight: Tensor, x: Tensor) -> Tensor:
    width = weight.size(1)
    return (F.pad(x, (0, 0, width - 1, 0)).unfold(1, width, 1) * weight).sum(-1)


def _delta_rule(q: Tensor, k: Tensor, v: Tensor, g: Tensor, beta: Tensor) -> Tensor:
    """The chunkwise form (section 3.3 of the paper): a chunk's corrections of the state solve a triangular system."""
    state, outputs = q.new_zeros(len(q), q.size(2), k.size(3), v.size(3)), []
    tensors = (q * q.size(3) ** -0.5, k, v, g[..., None], beta[..., None])
    for q, k, v, g, beta in zip(*(x.transpose(1, 2).split(CHUNK, dim=2) for x in tensors), strict=True):
        kept = g.cumsum(2).exp()  # [B, H, C, 1]: the share of the chunk's first state that reaches each token
        # [B, H, C, C]: the share of token j's correction that reaches token i. Differences of one cumsum would cancel.
        reaching = g.expand(-1, -1, -1, g.size(2)).tril(-1).cumsum(2).exp().tril()
        overlaps, missing = beta * reaching * (k @ k.mT), beta * (v - kept * (k @ state))
        corrections = torch.linalg.solve_triangular(overlaps, missing, upper=False, unitriangular=True)
        outputs.append(kept * (q @ state) + (reaching * (q @ k.mT)) @ corrections)
        state = kept[:, :, -1:] * state + (reaching[:, :, -1:] * k.mT) @ corrections
    return torch.cat(outputs, dim=2).transpose(1, 2)
