"""The three functions of a gated delta net (Yang et al., arXiv 2412.06464), with flash-linear-attention's signatures.

They compute in float32, one sequence at a time, so no state passes from one packed sequence to the next. CPUs and fp32
runs use them in place of that library's kernels.
"""

from collections.abc import Callable, Iterator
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
    cu_seqlens_cpu: Tensor | None = None,
) -> tuple[Tensor, None]:
    """Convolve each channel with its last W tokens, then apply SiLU: x [B, T, D], weight [D, W] -> [B, T, D]."""
    assert activation in ("silu", "swish") and initial_state is None and not output_final_state
    ends = cu_seqlens if cu_seqlens_cpu is None else cu_seqlens_cpu
    convolved = of_each_sequence(partial(_convolve, weight.float()), [x], ends)
    return F.silu(convolved if bias is None else convolved + bias).to(x.dtype), None


def chunk_gated_delta_rule(
    q: Tensor,
    k: Tensor,
    v: Tensor,
    g: Tensor,
    beta: Tensor,
    initial_state: Tensor | None = None,
    output_final_state: bool = False,
    use_qk_l2norm_in_kernel: bool = False,
    cu_seqlens: Tensor | None = None,
    cu_seqlens_cpu: Tensor | None = None,
) -> tuple[Tensor, Tensor | None]:
    """q and k [B, T, H, K], v [B, T, H, V], g and beta [B, T, H] -> [B, T, H, V]

    Each head has a state S [K, V] that starts at zero, or at a sequence's `initial_state`. A token decays it,
    S <- exp(g) S, moves what it holds for k towards v, S <- S + beta k (v - S^T k)^T, and reads S^T q / sqrt(K).
    """
    assert not use_qk_l2norm_in_kernel
    ends = cu_seqlens if cu_seqlens_cpu is None else cu_seqlens_cpu
    return scan_each_sequence(_delta_rule, [q, k, v, g, beta], ends, initial_state, output_final_state)


def of_each_sequence(function: Callable[..., Tensor], tensors: list[Tensor], cu_seqlens: Tensor | None) -> Tensor:
    """Apply a function of tensors [B, T, ...] to each packed sequence, in float32."""
    return torch.cat([function(*sequence) for sequence in _sequences(tensors, cu_seqlens)], dim=1)


def scan_each_sequence(
    scan: Callable[..., tuple[Tensor, Tensor]],
    tensors: list[Tensor],
    cu_seqlens: Tensor | None,
    initial_state: Tensor | None,
    output_final_state: bool,
) -> tuple[Tensor, Tensor | None]:
    """Apply scan(state, q, k, v, ...) -> (output, state) likewise. The states are f32[sequences, H, K, V]."""
    _, k, v, *_ = tensors
    outputs, final_states = [], []
    for number, sequence in enumerate(_sequences(tensors, cu_seqlens)):
        if initial_state is None:
            state = k.new_zeros(len(k), *k.shape[2:], v.size(3), dtype=torch.float32)
        else:
            state = initial_state if cu_seqlens is None else initial_state[number, None]
        output, state = scan(state, *sequence)
        outputs.append(output)
        if output_final_state:
            final_states.append(state)
    return torch.cat(outputs, dim=1).to(v.dtype), torch.cat(final_states) if output_final_state else None


def _sequences(tensors: list[Tensor], cu_seqlens: Tensor | None) -> Iterator[tuple[Tensor, ...]]:
    lengths = [tensors[0].size(1)] if cu_seqlens is None else cu_seqlens.diff().tolist()
    return zip(*(tensor.float().split(lengths, dim=1) for tensor in tensors), strict=True)


def _convolve(weight: Tensor, x: Tensor) -> Tensor:
    width = weight.size(1)
    return (F.pad(x, (0, 0, width - 1, 0)).unfold(1, width, 1) * weight).sum(-1)


def _delta_rule(state: Tensor, q: Tensor, k: Tensor, v: Tensor, g: Tensor, beta: Tensor) -> tuple[Tensor, Tensor]:
    """The chunkwise form (section 3.3 of the paper): a chunk's corrections of the state solve a triangular system."""
    outputs = []
    tensors = (q * q.size(3) ** -0.5, k, v, g[..., None], beta[..., None])
    for q, k, v, g, beta in zip(*(x.transpose(1, 2).split(CHUNK, dim=2) for x in tensors), strict=True):
        kept = g.cumsum(2).exp()  # [B, H, C, 1]: the share of the chunk's first state that reaches each token
        # [B, H, C, C]: the share of token j's correction that reaches token i. Differences of one cumsum would cancel.
        reaching = g.expand(-1, -1, -1, g.size(2)).tril(-1).cumsum(2).exp().tril()
        overlaps, missing = beta * reaching * (k @ k.mT), beta * (v - kept * (k @ state))
        corrections = torch.linalg.solve_triangular(overlaps, missing, upper=False, unitriangular=True)
        outputs.append(kept * (q @ state) + (reaching * (q @ k.mT)) @ corrections)
        state = kept[:, :, -1:] * state + (reaching[:, :, -1:] * k.mT) @ corrections
    return torch.cat(outputs, dim=2).transpose(1, 2), state
