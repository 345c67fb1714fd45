"""cuDNN's fused attention (common/fused_attn/fused_attn.cpp, with cuDNN 9.19 on sm_90)."""

import enum
from dataclasses import dataclass

import torch

from emulated_gpu.device import state
from emulated_gpu.te.base import HALF, check, empty, run, spans, torch_dtype

__all__ = ["NVTE_Fused_Attn_Backend", "fused_attn_bwd", "fused_attn_fwd", "get_fused_attn_backend"]
NVTE_Fused_Attn_Backend = enum.IntEnum(
    "NVTE_Fused_Attn_Backend", "NVTE_No_Backend NVTE_F16_max512_seqlen NVTE_F16_arbitrary_seqlen NVTE_FP8", start=-1
)


def _is_supported(dtype, layout, mask, heads, groups, max_q, max_kv, head_dim):
    return (
        dtype in HALF
        and head_dim % 8 == 0
        and head_dim <= 256
        and heads % groups == 0
        and ("PADDING" in mask or not layout.startswith("NVTE_T"))
        and ("BOTTOM_RIGHT" not in mask or max_q <= max_kv)
    )


def get_fused_attn_backend(
    is_training, q_dtype, kv_dtype, layout, bias_type, mask, softmax_type, dropout, heads, groups, max_q, max_kv,
    head_dim, *_,
):  # fmt: skip
    supported = _is_supported(torch_dtype(q_dtype), layout, mask, heads, groups, max_q, max_kv, head_dim)
    backends = NVTE_Fused_Attn_Backend
    return backends.NVTE_F16_arbitrary_seqlen if supported and q_dtype == kv_dtype else backends.NVTE_No_Backend


@dataclass
class Problem:
    """The sequences of one call, and what their queries see."""

    sequences: list[tuple]  # index of a sequence's queries, index of its keys
    pairs: int  # of a query and a key that it sees
    scale: float
    mask: str
    window: tuple[int, int]

    def scores(self, q, k):
        """q [Q, heads, D], k [K, heads, D] -> [Q, heads, K]"""
        first = len(k) - len(q) if "BOTTOM_RIGHT" in self.mask else 0
        behind = (first + torch.arange(len(q)))[:, None, None] - torch.arange(len(k))
        hidden = (behind < 0) & ("CAUSAL" in self.mask) | (behind > self.window[0]) & (self.window[0] >= 0)
        return (self.scale * torch.einsum("qhd,khd->qhk", q, k)).masked_fill(hidden, -torch.inf)


def _problem(q, k, v, max_q, max_kv, scale, layout, mask, window, cu_seqlens_q, cu_seqlens_kv):
    heads, head_dim = q.shape[-2:]
    check(q.dtype == k.dtype == v.dtype and k.shape == v.shape, "q, k and v don't fit each other")
    check(_is_supported(q.dtype, layout, mask, heads, k.size(-2), max_q, max_kv, head_dim), "cuDNN has no such kernel")
    check(all(x.stride(-1) == 1 for x in (q, k, v)), "the last dimension of q, k and v must be contiguous")
    ranges = list(zip(spans(cu_seqlens_q), spans(cu_seqlens_kv), strict=True))
    lengths = [(q_end - q_start, k_end - k_start) for (q_start, q_end), (k_start, k_end) in ranges]
    check(all(queries <= max_q and keys <= max_kv for queries, keys in lengths), "a sequence exceeds max_seqlen")
    pairs = sum(queries * keys - ("CAUSAL" in mask) * queries**2 // 2 for queries, keys in lengths)
    if layout.startswith("NVTE_T"):
        check(ranges[-1][0][1] <= len(q) and ranges[-1][1][1] <= len(k), "cu_seqlens exceeds the tokens")
        sequences = [(slice(*queries), slice(*keys)) for queries, keys in ranges]
    else:
        check(layout.startswith("NVTE_SB") and "PADDING" not in mask, f"{layout} with {mask} has no stand-in")
        sequences = [((slice(None), row),) * 2 for row in range(q.size(1))]
    return Problem(sequences, pairs, scale, mask, window)


def _check_plain(dropout, bias_type, softmax_type):
    plain = not dropout and bias_type == "NVTE_NO_BIAS" and softmax_type == "NVTE_VANILLA_SOFTMAX"
    check(plain, "dropout, biases and sinks have no stand-in")


def fused_attn_fwd(
    max_q, max_kv, is_training, scale, dropout, set_zero, layout, o_format, scale_format, bias_type, mask, softmax_type,
    window, bottom_right_diagonal, cu_seqlens_q, cu_seqlens_kv, q, k, v, *_,
):  # fmt: skip
    _check_plain(dropout, bias_type, softmax_type)
    problem = _problem(q, k, v, max_q, max_kv, scale, layout, mask, window, cu_seqlens_q, cu_seqlens_kv)
    state.flop += 4 * problem.pairs * q.size(-2) * q.size(-1)

    def compute(q, k, v):
        k, v = (x.repeat_interleave(q.size(-2) // x.size(-2), -2) for x in (k, v))
        out, lse = torch.zeros(q.shape), torch.zeros(q.shape[:-1])
        for i, j in problem.sequences:
            scores = problem.scores(q[i], k[j])
            out[i], lse[i] = torch.einsum("qhk,khd->qhd", scores.softmax(-1), v[j]), scores.logsumexp(-1)
        return out, lse

    outputs = [empty(q.shape, q.dtype), empty([*q.shape[:-1], 1], torch.float32)]
    return [*run("attention", [q, k, v], outputs, compute), empty([2], torch.int64)]


def fused_attn_bwd(
    max_q, max_kv, scale, dropout, set_zero, layout, o_format, do_format, dqkv_layout, scale_format, do_scale_format,
    bias_type, mask, softmax_type, window, bottom_right_diagonal, deterministic, cu_seqlens_q, cu_seqlens_kv, q, k, v,
    out, grad, fake_dtype, saved, *_,
):  # fmt: skip
    _check_plain(dropout, bias_type, softmax_type)
    check(grad.shape == out.shape == q.shape and grad.dtype == q.dtype, "the output's gradient doesn't fit q")
    problem = _problem(q, k, v, max_q, max_kv, scale, layout, mask, window, cu_seqlens_q, cu_seqlens_kv)
    groups = k.size(-2)
    state.flop += 8 * problem.pairs * q.size(-2) * q.size(-1)

    def compute(q, k, v, out, grad, lse):
        k, v = (x.repeat_interleave(q.size(-2) // groups, -2) for x in (k, v))
        dq, dk, dv = (torch.zeros(x.shape) for x in (q, k, v))
        for i, j in problem.sequences:
            p = (problem.scores(q[i], k[j]) - lse[i]).exp()
            ds = scale * p * (torch.einsum("qhd,khd->qhk", grad[i], v[j]) - (grad[i] * out[i]).sum(-1, keepdim=True))
            dq[i], dk[j] = torch.einsum("qhk,khd->qhd", ds, k[j]), torch.einsum("qhk,qhd->khd", ds, q[i])
            dv[j] = torch.einsum("qhk,qhd->khd", p, grad[i])
        return dq, *(x.unflatten(-2, (groups, -1)).sum(-2) for x in (dk, dv))

    outputs = [empty(x.shape, x.dtype) for x in (q, k, v)]
    return [*run("attention", [q, k, v, out, grad, saved[0]], outputs, compute), None, None]
