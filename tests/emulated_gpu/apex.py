"""A stand-in for the one kernel of Apex that Megatron's own linear layers use: gradient accumulation fusion."""

from types import SimpleNamespace

import torch

from emulated_gpu.device import state
from emulated_gpu.te.base import check, run


def _accumulate(x, grad, main_grad):
    check(x.dtype == grad.dtype and main_grad.dtype is torch.float32, "Apex adds products of one dtype to float32")
    state.flop += 2 * x.numel() * grad.size(-1)
    run("wgrad", [x, grad, main_grad], [main_grad], lambda x, grad, old: [old + grad.t() @ x])


def install():
    """Call this after Megatron is imported."""
    from megatron.core.tensor_parallel import layers

    layers.fused_weight_gradient_mlp_cuda = SimpleNamespace(wgrad_gemm_accum_fp32=_accumulate)
    layers._grad_accum_fusion_available = True
