"""`rounding.add_stochastically` in place, as one Triton kernel, for code that Inductor doesn't fuse."""

import torch
import triton
import triton.language as tl
from torch import Tensor

from megarl.ops.rounding import SPREAD

_BLOCK = 4096


@triton.jit
def _add_stochastically(base, change, count, FIRST: tl.constexpr, SECOND: tl.constexpr, BLOCK: tl.constexpr):  # type: ignore[no-untyped-def]
    """Both pointers are to the bits of bf16 numbers, as int16."""
    places = tl.program_id(0).to(tl.int64) * BLOCK + tl.arange(0, BLOCK)
    left = tl.load(base + places, mask=places < count, other=0).to(tl.int32)
    right = tl.load(change + places, mask=places < count, other=0).to(tl.int32)
    exact = (left << 16).to(tl.float32, bitcast=True) + (right << 16).to(tl.float32, bitcast=True)
    noise = (left * FIRST + right * SECOND) & 0xFFFF
    rounded = tl.where(exact == exact, (exact.to(tl.int32, bitcast=True) + noise) >> 16, 0x7FC0)
    tl.store(base + places, rounded.to(tl.int16), mask=places < count)


def add_stochastically_(base: Tensor, change: Tensor) -> None:
    """Add `change` to `base`; both are contiguous, in bf16."""
    assert base.dtype == change.dtype == torch.bfloat16 and base.is_contiguous() and change.is_contiguous()
    bits = base.view(torch.int16), change.view(torch.int16)
    _add_stochastically[(triton.cdiv(base.numel(), _BLOCK),)](*bits, base.numel(), *SPREAD, _BLOCK)
