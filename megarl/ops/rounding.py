"""Adding a small correction to a bf16 tensor without losing it."""

from __future__ import annotations

import torch
from torch import Tensor

DROPPED = 0xFFFF  # the bits of a float32 that a bfloat16 lacks
SPREAD = 25033, 15077  # odd, and small enough for int32


def add_stochastically(base: Tensor, change: Tensor) -> Tensor:
    """Return base + change, of one type; in bf16 with stochastic rounding.

    `base` is rounded already, so rounding the sum to the nearest would drop every change below half an ulp. The random
    bits are a hash of the operands: the result doesn't depend on the batch, and a change of 0 changes nothing.
    """
    if base.dtype != torch.bfloat16:
        return base + change
    exact = base.float() + change.float()
    noise = (base.view(torch.int16).int() * SPREAD[0] + change.view(torch.int16).int() * SPREAD[1]) & DROPPED
    rounded = ((exact.view(torch.int32) + noise) & ~DROPPED).view(torch.float32)
    return torch.where(exact == exact, rounded, exact).to(base.dtype)  # the carry could turn a NaN into 0
