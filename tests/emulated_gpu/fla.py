"""Stand-ins for the kernels of flash-linear-attention that gated delta nets and Mamba layers use.

ops/delta_rule.py and ops/mamba.py compute their values on the host. They allocate and keep what fla-core 0.5.2 does.
"""

import sys
from types import ModuleType

import torch

from emulated_gpu.te.base import HALF, check, empty, run, spans
from megarl.ops import delta_rule, mamba


class Kernel(torch.autograd.Function):
    """`function` of the inputs, shaped as inputs[like]. `kept` and `scratch`: further elements that the forward pass
    saves, and that the backward pass holds while it runs."""

    @staticmethod
    def forward(ctx, name, function, like, kept, scratch, *inputs):
        check(inputs[like].dtype in HALF, f"{name} would multiply float32 in TF32")
        ctx.name, ctx.function, ctx.scratch = name, function, scratch
        ctx.save_for_backward(*inputs, empty([kept], inputs[like].dtype))
        return run(name, inputs, [empty(inputs[like].shape, inputs[like].dtype)], lambda *x: [function(*x)])[0]

    @staticmethod
    def backward(ctx, grad):
        def gradients(grad, *inputs):
            with torch.enable_grad():
                inputs = [x.requires_grad_() for x in inputs]
                return torch.autograd.grad(ctx.function(*inputs), inputs, grad)

        inputs, _scratch = ctx.saved_tensors[:-1], empty([ctx.scratch], grad.dtype)
        return *[None] * 5, *run(ctx.name, [grad, *inputs], [empty(x.shape, x.dtype) for x in inputs], gradients)


def _on_host(cu_seqlens, x, copy_on_host=None):
    if cu_seqlens is None:
        return None
    ends = [0, *(end for _, end in spans(cu_seqlens))]
    check(len(x) == 1 and ends[-1] == x.size(1), "packed sequences must fill a single row")
    check(copy_on_host is None or copy_on_host.tolist() == ends, "cu_seqlens_cpu differs from cu_seqlens")
    return torch.tensor(ends)


def l2norm(x):
    return Kernel.apply("fla l2norm", delta_rule.l2norm, 0, 0, 0, x)


def causal_conv1d(x, weight, cu_seqlens, bias=None, cu_seqlens_cpu=None, **options):
    ends, inputs = _on_host(cu_seqlens, x, cu_seqlens_cpu), [x, weight] if bias is None else [x, weight, bias]

    def convolve(*inputs):
        return delta_rule.causal_conv1d(*inputs, cu_seqlens=ends, **options)[0]

    return Kernel.apply("fla convolution", convolve, 0, 0, x.numel(), *inputs), None


def chunk_gated_delta_rule(q, k, v, g, beta, cu_seqlens, **options):
    check(q.dtype == k.dtype == v.dtype and g.dtype is torch.float32, "q, k and v need one dtype, and g float32")
    ends = _on_host(cu_seqlens, q)

    def rule(*inputs):
        return delta_rule.chunk_gated_delta_rule(*inputs, cu_seqlens=ends, **options)[0]

    states = v.numel() * k.size(-1) // delta_rule.CHUNK  # one for each chunk
    scratch = 2 * states + 3 * k.numel() + 3 * v.numel()  # with their gradients, and the recomputed w, u and v_new
    return Kernel.apply("fla delta rule", rule, 2, g.numel() * delta_rule.CHUNK, scratch, q, k, v, g, beta), None


def chunk_simple_gla(q, k, v, g, scale, cu_seqlens, cu_seqlens_cpu):
    check(q.dtype == k.dtype == v.dtype and g.dtype is torch.float32, "q, k and v need one dtype, and g float32")
    check(q.shape == k.shape and v.shape[:3] == g.shape == q.shape[:3], "q, k, v and g need the same heads")
    ends = _on_host(cu_seqlens, q, cu_seqlens_cpu)

    def attend(q, *others):
        return mamba.decayed_attention(q * scale, *others, cu_seqlens=ends)

    states = v.numel() * k.size(-1) // delta_rule.CHUNK  # one for each chunk
    return Kernel.apply("fla simple GLA", attend, 2, 0, 4 * states, q, k, v, g), None  # with gradients, in float32


def install():
    """Call this before Megatron is imported."""
    kernels = {"modules.convolution": causal_conv1d, "modules.l2norm": l2norm}
    kernels |= {"ops.gated_delta_rule": chunk_gated_delta_rule, "ops.simple_gla": chunk_simple_gla}
    for place, function in kernels.items():
        sys.modules[f"fla.{place}"] = module = ModuleType(f"fla.{place}")
        setattr(module, function.__name__, function)
