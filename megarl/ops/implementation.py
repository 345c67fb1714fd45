"""The choice of implementation: Triton's kernels and Transformer Engine's layers on a GPU, plain torch elsewhere."""

from collections.abc import Callable
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from types import ModuleType
from typing import Literal

import torch
from packaging.version import Version
from torch import Tensor

from megarl.ops import reference

FLASH_ATTENTION = "2.8.3"  # a version that Transformer Engine 2.17 to 2.22 accept
# By name: a function of (a packed micro-batch or None, *the inputs), and those inputs on the host.
KernelTrials = dict[str, tuple[Callable[..., Tensor], dict[str, Tensor]]]
# The kernels that have failed the start-up check. Plain torch computes in their place, in the whole process.
avoided: set[Literal["loss", "recurrent", "sparse"]] = set()


def implementation(tensor: Tensor) -> ModuleType:
    """Return the module whose functions take this tensor; both modules have the same functions."""
    if not tensor.is_cuda or "loss" in avoided:
        return reference
    from megarl.ops import kernels

    return kernels


def uses_recurrent_kernels(tensor: Tensor) -> bool:
    """Whether flash-linear-attention's kernels take this tensor. They would multiply float32 in TF32."""
    return tensor.is_cuda and tensor.dtype is not torch.float32 and "recurrent" not in avoided


def uses_sparse_kernels(tensor: Tensor) -> bool:
    """Whether the Triton kernels of sparse attention take this tensor. They too would multiply float32 in TF32."""
    return tensor.is_cuda and tensor.dtype is torch.bfloat16 and "sparse" not in avoided


def uses_transformer_engine(dtype: torch.dtype) -> bool:
    """Whether to use Transformer Engine's layers, which need a GPU and the package, and not the local spec.

    The local spec is also used where Transformer Engine has no attention over packed sequences: in fp32, and before
    Hopper without flash-attn.
    """
    if dtype is torch.float32 or not torch.cuda.is_available() or find_spec("transformer_engine") is None:
        return False
    return torch.cuda.get_device_capability() >= (9, 0) or has_flash_attention()


def has_flash_attention() -> bool:
    """Whether flash-attn has a version that Transformer Engine accepts; else it keeps whole attention matrices."""
    try:
        return Version(version("flash-attn")) <= Version(FLASH_ATTENTION)
    except PackageNotFoundError:
        return False
