"""Stand-ins for the kernels of flash-linear-attention that gated delta nets and Mamba layers use.

ops/delta_rule.py and ops/mamba.py compute their values on the host. They allocate and keep what fla-core 0.5.2 does.
"""

import sys
from functools import partial
from types import ModuleType, SimpleNamespace

import torch

from emulated_gpu.te.base import HALF, check, empty, run, spans
from megarl.ops import delta_rule, mamba


class Kernel(torch.autograd.Function):
    """`function` of the inputs, whose results have the shapes and dtypes of `like`. `kept` and `scratch`: further
    elements that the forward pass saves, and that the backward pass holds while it runs."""

    @staticmethod
    def forward(ctx, name, function, like, kept, scratch, *inputs):
        dtype = like[0][1]
        check(dtype in HALF, f"{name} would multiply float32 in TF32")
        ctx.name, ctx.function, ctx.scratch = name, function, scratch
        ctx.save_for_backward(*inputs, empty([kept], dtype))
        return tuple(run(name, inputs, [empty(*result) for result in like], lambda *x: function(*x)[: len(like)]))

    @staticmethod
    def backward(ctx, *grads):
        def gradients(*tensors):
            with torch.enable_grad():
                inputs = [x.requires_grad_() for x in tensors[len(grads) :]]
                return torch.autograd.grad(ctx.function(*inputs)[: len(grads)], inputs, tensors[: len(grads)])

        inputs, _scratch = ctx.saved_tensors[:-1], empty([ctx.scratch], grads[0].dtype)
        return *[None] * 5, *run(ctx.name, [*grads, *inputs], [empty(x.shape, x.dtype) for x in inputs], gradients)


def _on_host(cu_seqlens, x, copy_on_host=None):
    if cu_seqlens is None:
        return None
    ends = [0, *(end for _, end in spans(cu_seqlens))]
    check(len(x) == 1 and ends[-1] == x.size(1), "packed sequences must fill a single row")
    check(copy_on_host is None or copy_on_host.tolist() == ends, "cu_seqlens_cpu differs from cu_seqlens")
    return torch.tensor(ends)


def l2norm(x):
    return Kernel.apply("fla l2norm", lambda x: [delta_rule.l2norm(x)], [(x.shape, x.dtype)], 0, 0, x)[0]


def causal_conv1d(x, weight, bias=None, *, cu_seqlens, cu_seqlens_cpu=None, **options):
    ends, inputs = _on_host(cu_seqlens, x, cu_seqlens_cpu), [x, weight] if bias is None else [x, weight, bias]
    convolve = partial(delta_rule.causal_conv1d, cu_seqlens=ends, **options)
    return Kernel.apply("fla convolution", convolve, [(x.shape, x.dtype)], 0, x.numel(), *inputs)[0], None


def _scan(name, function, kept, scratch, streams, initial_state=None, output_final_state=False, **boundaries):
    """`scratch` is a function of the elements of all chunks' states."""
    _, k, v, g, *_ = streams
    check(streams[0].dtype == k.dtype == v.dtype and g.dtype is torch.float32, "q, k, v need one dtype, and g float32")
    ends = _on_host(boundaries["cu_seqlens"], v, boundaries.get("cu_seqlens_cpu"))
    lengths = [v.size(1)] * len(v) if ends is None else ends.diff().tolist()
    check(len(lengths) * v.size(2) <= 65535, "sequences times heads exceed a dimension of CUDA's grid")
    state = (len(lengths), *k.shape[2:], v.size(3)), torch.float32
    check(initial_state is None or (initial_state.shape, initial_state.dtype) == state, "one fp32 state per sequence")

    def scan(*inputs):
        given = inputs[-1] if len(inputs) > len(streams) else None
        return function(*inputs[: len(streams)], initial_state=given, output_final_state=True, cu_seqlens=ends)

    chunk_states = sum(-(-length // delta_rule.CHUNK) for length in lengths) * v[0, 0].numel() * k.size(-1)
    like = [(v.shape, v.dtype), state] if output_final_state else [(v.shape, v.dtype)]
    inputs = streams if initial_state is None else [*streams, initial_state]
    output, *final_state = Kernel.apply(name, scan, like, kept, scratch(chunk_states), *inputs)
    return output, final_state[0] if final_state else None


def chunk_gated_delta_rule(q, k, v, g, beta, use_qk_l2norm_in_kernel=False, **options):
    def scratch(chunk_states):  # with their gradients, and the recomputed w, u and v_new
        return 2 * chunk_states + 3 * k.numel() + 3 * v.numel()

    rule = partial(delta_rule.chunk_gated_delta_rule, use_qk_l2norm_in_kernel=use_qk_l2norm_in_kernel)
    return _scan("fla delta rule", rule, g.numel() * delta_rule.CHUNK, scratch, [q, k, v, g, beta], **options)


def chunk_simple_gla(q, k, v, g, scale, **options):
    def scratch(chunk_states):  # with their gradients, in float32
        return 4 * chunk_states

    check(q.shape == k.shape and v.shape[:3] == g.shape == q.shape[:3], "q, k, v and g need the same heads")
    return _scan("fla simple GLA", partial(mamba.chunk_simple_gla, scale=scale), 0, scratch, [q, k, v, g], **options)


def install():
    """Call this before Megatron is imported."""
    kernels = {"modules.convolution": causal_conv1d, "modules.l2norm": l2norm}
    kernels |= {"ops.gated_delta_rule": chunk_gated_delta_rule, "ops.simple_gla": chunk_simple_gla}
    for place, function in kernels.items():
        sys.modules[f"fla.{place}"] = module = ModuleType(f"fla.{place}")
        setattr(module, function.__name__, function)
    sys.modules["fla.modules.conv.triton.kernels"] = ModuleType("fla.modules.conv.triton.kernels")
    for place, name in (("conv.triton.kernels", "causal_conv1d"), ("l2norm", "l2norm")):  # for ops/fla_tuning.py
        for direction in ("fwd", "bwd"):
            setattr(sys.modules[f"fla.modules.{place}"], f"{name}_{direction}_kernel", SimpleNamespace(run=print))
