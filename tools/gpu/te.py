"""Transformer Engine in bfloat16: its attention, packed and padded, and with windows and sinks."""

import torch

from gpu.report import Report
from megarl.config import LearnerConfig
from megarl.config.attention import Kernels, missing_kernel
from megarl.models.architecture import Architecture
from megarl.ops.implementation import uses_transformer_engine


def run(report: Report) -> None:
    if uses_transformer_engine(torch.bfloat16):
        for packed in (True, False):
            with report.attempt(f"attention, {'packed' if packed else 'padded'}"):
                _attention(report, packed)
        for model, width, has_sinks in (("gpt-oss", 64, True), ("Gemma 3", 256, False)):
            with report.attempt(f"attention of {model}"):
                _windowed_attention(report, model, width, has_sinks)
    else:
        report.skipped("attention", "needs Transformer Engine and a GPU")


def _attention(report: Report, packed: bool) -> None:
    """Compare causal attention with grouped queries with torch's in float32."""
    from transformer_engine.pytorch import DotProductAttention

    heads, groups, width, length, count = 12, 2, 128, 512, 4
    attention = DotProductAttention(
        heads,
        width,
        num_gqa_groups=groups,
        attention_dropout=0.0,
        attn_mask_type="padding_causal" if packed else "causal",
        qkv_format="thd" if packed else "sbhd",
    )
    rows = [torch.randn(count, length, n, width, device="cuda", dtype=torch.bfloat16) for n in (heads, groups, groups)]
    given, options = [x.transpose(0, 1).contiguous() for x in rows], {}
    if packed:
        ends = torch.arange(count + 1, device="cuda", dtype=torch.int32) * length
        given = [x.flatten(0, 1) for x in rows]
        options = dict(cu_seqlens_q=ends, cu_seqlens_kv=ends, max_seqlen_q=length, max_seqlen_kv=length)
    found = attention(*given, **options)
    found = found.view(count, length, -1) if packed else found.transpose(0, 1)
    query, key, value = (x.float().transpose(1, 2) for x in rows)
    exact = torch.nn.functional.scaled_dot_product_attention(query, key, value, is_causal=True, enable_gqa=True)
    exact = exact.transpose(1, 2).flatten(2)
    error = float((found.float() - exact).norm() / exact.norm())
    report.at_most(f"attention, {'packed' if packed else 'padded'}: error", error, 1e-2)


def _windowed_attention(report: Report, model: str, width: int, has_sinks: bool) -> None:
    """Compare packed attention with a sliding window, and its gradients, with plain torch in float32."""
    from transformer_engine.pytorch import DotProductAttention

    name, heads, groups, window, lengths = f"attention of {model}", 8, 2, 128, [300, 72, 524]
    arch = Architecture(1, 8, 8, heads, groups, width, 8, 8, 1e-6, False, False, False, sinks=has_sinks)
    if reason := missing_kernel(arch, LearnerConfig(), Kernels.here()):
        report.skipped(name, f"megarl uses its own layers: {reason}")
        return
    attention = DotProductAttention(
        heads,
        width,
        num_gqa_groups=groups,
        attn_mask_type="padding_causal",
        qkv_format="thd",
        window_size=(window - 1, 0),
        softmax_type="learnable" if has_sinks else "vanilla",
    )
    unfused = []
    attention.unfused_attention.register_forward_pre_hook(lambda *_: unfused.append(True))
    sinks = torch.full((heads,), -torch.inf, device="cuda")
    if has_sinks:
        sinks = torch.nn.init.normal_(attention.softmax_offset, mean=3.0)
    shapes = [(sum(lengths), n, width) for n in (heads, groups, groups)]
    inputs = [torch.randn(shape, device="cuda", dtype=torch.bfloat16, requires_grad=True) for shape in shapes]
    ends = torch.tensor([0, *lengths]).cumsum(0).to("cuda", torch.int32)
    longest = dict.fromkeys(("max_seqlen_q", "max_seqlen_kv"), max(lengths))
    found, exact = attention(*inputs, cu_seqlens_q=ends, cu_seqlens_kv=ends, **longest), []
    repeated = (x.float().repeat_interleave(heads // x.size(1), dim=1).split(lengths) for x in inputs)
    for query, key, value in zip(*repeated, strict=True):
        behind = torch.arange(len(query), device="cuda")[:, None] - torch.arange(len(key), device="cuda")
        scores = torch.einsum("qhd,khd->hqk", query, key) * width**-0.5
        scores = scores.masked_fill((behind < 0) | (behind >= window), -torch.inf)
        weights = torch.cat([scores, sinks.view(-1, 1, 1).expand(-1, len(query), 1)], dim=-1).softmax(-1)[..., :-1]
        exact.append(torch.einsum("hqk,khd->qhd", weights, value).flatten(1))
    learned, direction = inputs + [sinks] * has_sinks, torch.randn_like(found)
    ours, theirs = ([x, *torch.autograd.grad(x, learned, direction.to(x.dtype))] for x in (found, torch.cat(exact)))
    errors = torch.stack([(a.float() - b.float()).norm() / b.float().norm() for a, b in zip(ours, theirs, strict=True)])
    report.at_most(f"{name}: error of the output or a gradient", float(errors.detach().max()), 3e-2)
    report.at_most(f"{name}: unfused calls", len(unfused), 0)
