"""What all stand-ins share: Transformer Engine's dtypes, its checks, and the launch of a kernel."""

import enum
import itertools

import torch

from emulated_gpu.device import GPU, host, launch, state

DType = enum.IntEnum(
    "DType",
    {"kByte": 0, "kInt32": 2, "kFloat32": 4, "kFloat16": 5, "kBFloat16": 6}
    | {"kFloat8E4M3": 7, "kFloat8E5M2": 8, "kFloat4E2M1": 10},
)
TORCH_DTYPES = {
    DType.kByte: torch.uint8,
    DType.kInt32: torch.int32,
    DType.kFloat32: torch.float32,
    DType.kFloat16: torch.float16,
    DType.kBFloat16: torch.bfloat16,
    DType.kFloat8E4M3: torch.float8_e4m3fn,
    DType.kFloat8E5M2: torch.float8_e5m2,
}
HALF = (torch.bfloat16, torch.float16)


class KernelError(RuntimeError):
    """The real kernel would refuse these arguments, or read or write out of bounds."""


def check(condition, message):
    if not condition:
        raise KernelError(message)


def torch_dtype(dtype):
    return TORCH_DTYPES[DType(int(dtype))]


def empty(shape, dtype):
    return torch.empty(tuple(shape), dtype=dtype, device=GPU)


def run(name, inputs, outputs, compute):
    """Launch a kernel and return `outputs`. `compute` gets the inputs on the host, floats as float32, and returns a
    value for each output. Inputs and outputs may be None."""
    launch(name, inputs, outputs)
    if state.values:
        given = (x.float() if x is not None and x.is_floating_point() else x for x in host(list(inputs)))
        for out, value in zip(outputs, compute(*given), strict=True):
            if out is not None:
                host(out).copy_(value.reshape(out.shape))
    return outputs


def spans(cu_seqlens):
    """Return (start, end) of each packed sequence."""
    launch("cu_seqlens", [cu_seqlens])
    state.kernels["cu_seqlens"] -= 1  # the kernel that takes them is the launch
    check(cu_seqlens.dtype is torch.int32, f"cu_seqlens must be int32, not {cu_seqlens.dtype}")
    check(cu_seqlens.dim() == 1 and len(cu_seqlens) >= 2, "cu_seqlens must be a vector of two or more offsets")
    return list(itertools.pairwise(host(cu_seqlens).tolist()))
