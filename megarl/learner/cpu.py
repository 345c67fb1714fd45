"""Device layer: Megatron-Core's `cuda` references resolve to the CPU where there is no GPU.

Call `install()` before megatron.core is imported. It patches torch process-wide, so it
must never run in a process that holds a vLLM engine. Packages whose kernels need a GPU can't be imported afterwards, so
Megatron falls back to its own or torch's versions of them. With a GPU present it does nothing.
"""

# mypy: ignore-errors

import contextlib
import functools
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch.utils._device import _device_constructors

from megarl.runtime.machine import has_bf16_products

CPU = torch.device("cpu")
# Tensor factories that Megatron calls with device=torch.cuda.current_device().
FACTORIES = (
    "empty",
    "zeros",
    "ones",
    "full",
    "tensor",
    "arange",
    "rand",
    "randn",
    "empty_like",
    "zeros_like",
    "ones_like",
)
# Megatron takes optimizer, norms and kernels from whichever of these can be imported.
GPU_PACKAGES = ("transformer_engine", "transformer_engine_torch", "apex", "amp_C", "fla")
_installed = False


def install() -> None:
    """Route cuda devices, streams and random states to the CPU. Idempotent."""
    global _installed
    if _installed or torch.cuda.is_available():
        return
    _installed = True
    sys.modules.update(dict.fromkeys(GPU_PACKAGES))
    # `with torch.device(...)` compares factories by identity and caches them at first use: let it see the originals.
    _device_constructors()
    for name in FACTORIES:
        setattr(torch, name, _on_cpu(getattr(torch, name)))
    _patch_tensor()
    _patch_cuda()
    torch.compile = _uncompiled
    if not has_bf16_products():
        torch.matmul = _in_float32(torch.matmul)
        torch.Tensor.matmul = _in_float32(torch.Tensor.matmul)
    barrier = torch.distributed.barrier
    torch.distributed.barrier = lambda group=None, async_op=False, device_ids=None: barrier(group, async_op)
    torch.distributed.all_to_all_single = _with_listed_splits(torch.distributed.all_to_all_single)
    torch.distributed.all_gather = _of_any_sizes(torch.distributed.all_gather)
    torch.distributed.reduce_scatter = _scatter_any_sizes(torch.distributed.reduce_scatter)


def _uncompiled(function: Any = None, **_: Any) -> Any:
    """Return the function as it is: Megatron compiles for GPUs, and the compiler takes a third of its import time."""
    return (lambda found: found) if function is None else function


def _is_cuda(device: Any) -> bool:
    if isinstance(device, torch.device):
        return device.type == "cuda"
    if isinstance(device, str):
        return device.startswith("cuda")
    return isinstance(device, int) and not isinstance(device, bool)


def _on_cpu(factory: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(factory)
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        if _is_cuda(kwargs.get("device")):
            kwargs["device"] = CPU
        return factory(*args, **kwargs)

    return wrapped


def _in_float32(matmul: Callable[..., Any]) -> Callable[..., Any]:
    """Multiply bf16 matrices in float32, and round once at the end."""

    @functools.wraps(matmul)
    def wrapped(left: torch.Tensor, right: torch.Tensor, **kwargs: Any) -> torch.Tensor:
        if left.dtype == right.dtype == torch.bfloat16 and not kwargs:
            return matmul(left.float(), right.float()).bfloat16()
        return matmul(left, right, **kwargs)

    return wrapped


def _with_listed_splits(all_to_all: Callable[..., Any]) -> Callable[..., Any]:
    """Turn split sizes into lists: Megatron does so only when it copies them from a GPU."""

    @functools.wraps(all_to_all)
    def wrapped(output: Any, input: Any, **kwargs: Any) -> Any:
        for name in ("output_split_sizes", "input_split_sizes"):
            if kwargs.get(name) is not None:
                kwargs[name] = [int(size) for size in kwargs[name]]
        return all_to_all(output, input, **kwargs)

    return wrapped


def _of_any_sizes(all_gather: Callable[..., Any]) -> Callable[..., Any]:
    """Gather tensors of different sizes (experts' tokens, for example) one by one: gloo gathers only equal ones."""

    @functools.wraps(all_gather)
    def wrapped(tensors: list[Any], tensor: Any, group: Any = None, async_op: bool = False) -> Any:
        if len({part.shape for part in tensors}) == 1:
            return all_gather(tensors, tensor, group, async_op)
        ranks = torch.distributed.get_process_group_ranks(group)
        for part, rank in zip(tensors, ranks, strict=True):
            if rank == torch.distributed.get_rank():
                part.copy_(tensor)
            torch.distributed.broadcast(part, rank, group)

    return wrapped


def _scatter_any_sizes(reduce_scatter: Callable[..., Any]) -> Callable[..., Any]:
    """Reduce and scatter tensors of different sizes one by one, for the same reason as in `_of_any_sizes`."""

    @functools.wraps(reduce_scatter)
    def wrapped(output: Any, tensors: list[Any], *args: Any, group: Any = None, **kwargs: Any) -> Any:
        if len({part.shape for part in tensors}) == 1:
            return reduce_scatter(output, tensors, *args, group=group, **kwargs)
        for part, rank in zip(tensors, torch.distributed.get_process_group_ranks(group), strict=True):
            total = part.clone()
            torch.distributed.reduce(total, rank, group=group)
            if rank == torch.distributed.get_rank():
                output.copy_(total)

    return wrapped


def _patch_tensor() -> None:
    to, type_name = torch.Tensor.to, torch.Tensor.type

    def to_cpu(self: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
        if args and not isinstance(args[0], (torch.dtype, torch.Tensor)) and _is_cuda(args[0]):
            args = (CPU, *args[1:])
        if _is_cuda(kwargs.get("device")):
            kwargs["device"] = CPU
        return to(self, *args, **kwargs)

    def type_as_cuda(self: torch.Tensor, dtype: Any = None, *args: Any, **kwargs: Any) -> Any:
        """Name types as on a GPU: Megatron's optimizers tell parameters apart by names like torch.cuda.FloatTensor."""
        if dtype is None:
            return type_name(self).replace("torch.", "torch.cuda.", 1)
        return type_name(self, dtype.replace("torch.cuda.", "torch.") if isinstance(dtype, str) else dtype)

    torch.Tensor.to = to_cpu
    torch.Tensor.type = type_as_cuda
    torch.Tensor.cuda = lambda self, *args, **kwargs: self
    torch.Tensor.record_stream = lambda self, stream: None
    torch.nn.Module.cuda = lambda self, device=None: self


class _Stream:
    """A stream or event with nothing to wait for."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        pass

    def record_event(self, *args: Any) -> _Stream:
        return self

    def elapsed_time(self, *args: Any) -> float:
        return 0.0

    def query(self) -> bool:
        return True

    def wait(self, *args: Any) -> None:
        pass

    wait_stream = wait_event = synchronize = record = wait


def _patch_cuda() -> None:
    cuda = torch.cuda
    results: dict[str, Any] = {
        "current_device": CPU,
        "device_count": 1,
        "is_available": False,  # with PYTORCH_NVML_BASED_CUDA_CHECK, which vLLM sets, it would follow device_count
        "memory_allocated": 0,
        "max_memory_allocated": 0,
        "memory_reserved": 0,
        "max_memory_reserved": 0,
        "get_device_capability": (0, 0),
        "is_current_stream_capturing": False,
        **dict.fromkeys(("synchronize", "empty_cache", "set_device", "_lazy_init", "reset_peak_memory_stats")),
    }
    for name, result in results.items():
        setattr(cuda, name, lambda *args, _result=result, **kwargs: _result)
    cuda.Stream = cuda.Event = _Stream
    cuda.current_stream = cuda.default_stream = _Stream
    cuda.stream = cuda.device = lambda *args: contextlib.nullcontext()
    cuda.nvtx.range_push = cuda.nvtx.range_pop = lambda *args, **kwargs: None
    cuda.get_rng_state = cuda.random.get_rng_state = lambda device=None: torch.get_rng_state()
    cuda.set_rng_state = cuda.random.set_rng_state = lambda state, *args: torch.set_rng_state(state)
    cuda.manual_seed = cuda.random.manual_seed = lambda seed: torch.default_generator.manual_seed(seed)
    cuda.manual_seed_all = cuda.random.manual_seed_all = cuda.manual_seed
