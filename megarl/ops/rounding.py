"""Adding a small correction to a bf16 tensor without losing it."""

import torch
from torch import Tensor

DROPPED = 0xFFFF  # the bits of a float32 that a bfloat16 lacks
SPREAD = 25033, 15077  # odd, and small enough for int32
MERGED_AT_ONCE = 1 << 22  # elements of a weight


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


def round_stochastically(exact: Tensor) -> Tensor:
    """Return a float32 tensor in bf16. Each result depends on its own value alone, so shards round as the whole."""
    nearest = exact.bfloat16()
    return add_stochastically(nearest, (exact - nearest).bfloat16())


def merge_adapter(weight: Tensor, b: Tensor, a: Tensor, scale: float, dtype: torch.dtype) -> Tensor:
    """Return weight + scale * b @ a in `dtype`; in bf16 with stochastic rounding.

    The sum's last bit decides its random bits. In float64 that bit doesn't depend on the order in which a GEMM adds,
    which differs between devices and shapes of shards.
    """
    if dtype != torch.bfloat16:
        return weight.float() + scale * (b.float() @ a.float())
    merged, rows = torch.empty_like(weight, dtype=dtype), max(MERGED_AT_ONCE // weight.size(1), 1)
    for part, of_weight, of_b in zip(merged.split(rows), weight.split(rows), b.split(rows), strict=True):
        part.copy_(round_stochastically((of_b.double() @ a.double()).mul_(scale).add_(of_weight).float()))
    return merged
