"""A stand-in for the one extension of Apex that Megatron's own linear layers use: gradient accumulation fusion."""

from types import SimpleNamespace

import torch

from emulated_gpu.device import state
from emulated_gpu.te.base import HALF, check, run


def wgrad_gemm_accum_fp32(x, grad, main_grad, /):
    check(x.dtype == grad.dtype and main_grad.dtype is torch.float32, "Apex adds products of one dtype to float32")
    _accumulate(x, grad, main_grad)


def wgrad_gemm_accum_fp16(x, grad, main_grad, /):
    check(x.dtype == grad.dtype == main_grad.dtype in HALF, "Apex adds 16-bit products to their own dtype")
    _accumulate(x, grad, main_grad)


def _accumulate(x, grad, main_grad):
    state.flop += 2 * x.numel() * grad.size(-1)
    run("wgrad", [x, grad, main_grad], [main_grad], lambda x, grad, old: [old + grad.t() @ x])


def install():
    """Call this after Megatron is imported."""
    from megatron.core.tensor_parallel import layers

    kernels = {kernel.__name__: kernel for kernel in (wgrad_gemm_accum_fp32, wgrad_gemm_accum_fp16)}
    layers.fused_weight_gradient_mlp_cuda = SimpleNamespace(**kernels)
    layers._grad_accum_fusion_available = True
