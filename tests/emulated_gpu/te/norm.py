"""RMSNorm (common/normalization/rmsnorm/rmsnorm_api.cpp)."""

import torch

from emulated_gpu.te.base import check, empty, run, torch_dtype
from emulated_gpu.te.quantization import quantize

__all__ = ["rmsnorm_bwd", "rmsnorm_fwd"]


def _check_shapes(x, gamma):
    check(x.dim() == 2, "x must be a 2D tensor")
    check(gamma.shape == x.shape[1:], "gamma must have x's hidden size")


def rmsnorm_fwd(x, gamma, eps, out, quantizer, out_dtype, sm_margin, zero_centered_gamma):
    _check_shapes(x, gamma)
    check(eps >= 0, "epsilon must not be negative")
    check(out is None, "a given output has no stand-in")

    def compute(x, gamma):
        rsigma = (x.square().mean(-1, keepdim=True) + eps).rsqrt()
        return x * rsigma * (gamma + zero_centered_gamma), rsigma

    outputs = [empty(x.shape, torch_dtype(out_dtype)), empty(x.shape[:1], torch.float32)]
    out, rsigma = run("rmsnorm", [x, gamma], outputs, compute)
    return quantize(out, quantizer), None, rsigma


def rmsnorm_bwd(grad, x, rsigma, gamma, sm_margin, zero_centered_gamma):
    _check_shapes(x, gamma)
    check(grad.shape == x.shape and grad.dtype == gamma.dtype, "the gradient must have x's shape and gamma's dtype")
    check(rsigma.dtype is torch.float32, "rsigma must be float32")

    def compute(grad, x, rsigma, gamma):
        unit, scaled = x * rsigma[:, None], grad * (gamma + zero_centered_gamma)
        return (scaled - unit * (scaled * unit).mean(-1, keepdim=True)) * rsigma[:, None], (grad * unit).sum(0)

    return run("rmsnorm", [grad, x, rsigma, gamma], [empty(x.shape, x.dtype), torch.empty_like(gamma)], compute)
