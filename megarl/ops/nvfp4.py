"""Round keys and values as vLLM's NVFP4 cache for Qwen4 does: 4-bit floats, with an FP8 scale for every 16."""

from typing import Any

import torch
from torch import Tensor

BLOCK = 16
# From one magnitude of E2M1 to the next: (their midpoint, their distance, whether a tie goes up, to the even one).
_STEPS = (
    (0.25, 0.5, False),
    (0.75, 0.5, True),
    (1.25, 0.5, False),
    (1.75, 0.5, True),
    (2.5, 1.0, False),
    (3.5, 1.0, True),
    (5.0, 2.0, False),
)
_LARGEST, _SCALES = 6.0, (2.0**-9, 448.0)  # of E2M1, and the range of E4M3


def round_to_nvfp4(x: Tensor) -> Tensor:
    """Round along the last dimension; bf16 holds the results exactly. The gradient passes straight through."""
    rounded: Tensor = _Rounding.apply(x)
    return rounded


class _Rounding(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        blocks = x.float().unflatten(-1, (-1, BLOCK))
        sizes = blocks.abs()
        largest = sizes.amax(-1, keepdim=True)
        scale = (largest * (1 / _LARGEST)).clamp(*_SCALES).to(torch.float8_e4m3fn).float()
        rounded = torch.zeros_like(sizes)
        for midpoint, distance, is_tie_up in _STEPS:  # a division could round a value across a midpoint
            rounded.add_(sizes >= midpoint * scale if is_tie_up else sizes > midpoint * scale, alpha=distance)
        scale = scale.masked_fill(~largest.isfinite(), torch.nan)
        return (rounded * scale).copysign(blocks).flatten(-2).to(x.dtype)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Tensor:
        return grad
