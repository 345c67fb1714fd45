"""The emulated device: its state, and what every kernel does. Its tensors are ordinary torch.Tensors on `cuda`.

Without `state.values`, kernels on large floating-point tensors only allocate their results, which read as zeros.
Integers (positions, routes, split sizes) are computed, unless `state.integers` is off too.
"""

import ctypes
import hashlib
import math
import os
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass, field
from functools import wraps
from pathlib import Path

import torch

from emulated_gpu import SITE

native = torch.ops.emulated_gpu
GPU = torch.device("cuda")  # the current device
LARGE = 1024  # elements
CALLERS = ("megarl", "megatron", "transformer_engine.", "vllm", "__main__")


@dataclass
class State:
    """The mode of the device, and what it has counted."""

    values: bool = True
    integers: bool = True  # false: without `values`, large integer tensors aren't computed either
    alone: bool = False  # no other rank is real; may be set until the first process group is made
    skew: float = 1.0  # shapes only: the first experts get this many times their share of the tokens
    rounds_fp8: bool = True  # false: Transformer Engine's casts scale and clamp, but keep float32
    own: int | None = None  # the index that the process has chosen with set_device
    graph: list | None = None  # the launches of the CUDA graph that is being captured
    error: str | None = None  # found where nothing could be raised; as in CUDA, all later launches fail
    flop: int = 0  # of GEMMs and attention
    kernels: Counter = field(default_factory=Counter)  # name -> launches
    read: Counter = field(
        default_factory=Counter
    )  # shapes only: name -> bytes of the operands, as if nothing were cached
    written: Counter = field(default_factory=Counter)
    syncs: Counter = field(default_factory=Counter)  # "module:line reason" -> times that the host waited for the device
    roundings: set = field(default_factory=set)  # "module:function" whose casts or GEMMs have rounded to 16 bits

    def reset(self):
        self.flop, self.kernels, self.syncs = 0, Counter(), Counter()
        self.read, self.written = Counter(), Counter()
        native.reset_peaks()


state = State()


def tensors(x):
    """Return the tensors in nested lists and tuples."""
    if isinstance(x, (list, tuple)):
        return [t for part in x for t in tensors(part)]
    return [x] if isinstance(x, torch.Tensor) else []


def mapped(function, x, device=None):
    """Apply a function to the tensors in nested containers, and replace the devices among them."""
    if isinstance(x, torch.Tensor):
        return function(x)
    if isinstance(x, (list, tuple)):
        return (list if isinstance(x, list) else tuple)(mapped(function, part, device) for part in x)
    if isinstance(x, dict):
        return {name: mapped(function, part, device) for name, part in x.items()}
    return torch.device(device) if device and isinstance(x, torch.device) else x


def host(x):
    """Return the tensors in x as CPU tensors on the same memory, outside of autograd."""
    return mapped(lambda t: native.host(t.detach()) if t.is_cuda else t, x, "cpu")


def is_payload(t):
    return t.dtype.is_floating_point or t.dtype is torch.uint8 or not state.integers


def is_skipped(t):
    """Whether a tensor's values aren't computed."""
    return not state.values and t.numel() > LARGE and is_payload(t)


def caller():
    """Return the nearest calling frame of megarl, of a library that it builds on, or of a script."""
    frame = sys._getframe()
    while frame.f_back and not frame.f_globals.get("__name__", "").startswith(CALLERS):
        frame = frame.f_back
    return frame


def call_site():
    frame = caller()
    return f"{frame.f_globals.get('__name__')}:{frame.f_lineno}"


def count_sync(reason):
    """Note that the host waits for the device."""
    if state.error or state.graph is not None:
        raise RuntimeError(state.error or f"CUDA error: {reason} is not permitted when the stream is capturing")
    state.syncs[f"{call_site()} {reason}"] += 1


def sync(reason, index):
    """Have the host wait for the current stream of a device."""
    count_sync(reason)
    torch._C._accelerator_getStream(index).synchronize()


def device_of(name, given, scalars=False):
    """Count a kernel, refuse tensors that a GPU couldn't read, and return the index of their device.

    `scalars`: it accepts CPU scalars.
    """
    if state.error:
        raise RuntimeError(state.error)
    state.kernels[name] += 1
    index = next((t.get_device() for t in given if t.is_cuda), None)
    index = torch._C._accelerator_getDeviceIndex() if index is None else index
    for t in given:
        if t.get_device() != index and not (scalars and t.is_cpu and t.dim() == 0):
            raise RuntimeError(f"{name}: expected all tensors on cuda:{index}, found {list(t.shape)} on {t.device}")
        if t.numel() and not t.untyped_storage().nbytes():
            raise RuntimeError(f"{name}: illegal memory access, the storage of {list(t.shape)} was freed")
    if state.own not in (None, index):  # CUDA allows that, at the cost of a context on another process's GPU
        raise RuntimeError(f"{name} at {call_site()} runs on cuda:{index}, but this process has cuda:{state.own}")
    return index


def access(name, index, reads, writes):
    """Put a kernel on the current stream of a device. Raises if it races with an earlier one."""
    if state.values:
        with torch._C.DisableTorchFunction():
            native.launch(f"{name} at {call_site()}", index, reads, writes)


def footprint(t):
    """Return the bytes of a tensor's distinct elements."""
    return math.prod(size for size, stride in zip(t.shape, t.stride(), strict=True) if stride or not size) * t.itemsize


def count_bytes(name, reads, writes):
    if not state.values:
        state.read[name] += sum(footprint(t) for t in reads if t.is_cuda)
        state.written[name] += sum(footprint(t) for t in writes if t.is_cuda)


def launch(name, reads, writes=(), counted=True):
    """Check a kernel from outside of ATen, which runs on the current device wherever its tensors are."""
    reads, writes = tensors(reads), tensors(writes)
    index = device_of(name, reads + writes)
    if index != (current := torch._C._accelerator_getDeviceIndex()):
        raise RuntimeError(f"{name}: illegal memory access, launched on cuda:{current} for tensors on cuda:{index}")
    access(name, index, reads, writes)
    if counted:
        count_bytes(name, reads, writes)


def capture(kernel, args, kwargs, results=None):
    """Add a launch to the CUDA graph that is being captured, if any. It keeps the memory, but not the tensors."""
    if state.graph is not None:
        frozen = mapped(lambda t: t.detach() if t.is_cuda or t.is_pinned() else t.clone(), (args, kwargs, results))
        state.graph.append((kernel, *frozen))


def capturable(kernel):
    """Let CUDA graphs capture a function, which must launch no other such."""

    @wraps(kernel)
    def launched(*args, **kwargs):
        results = kernel(*args, **kwargs)
        capture(kernel, args, kwargs, results)
        return results

    return launched


@ctypes.CFUNCTYPE(None, ctypes.c_char_p)
def _on_host_access(conflict):
    if not state.error:
        state.error = f"race: the host at {call_site()} uses pinned memory that {conflict.decode()}"
        print(state.error, file=sys.stderr, flush=True)


def _compiled():
    """Return the folder `native` as a library, compiled at its first use (15 s)."""
    folder, root = Path(__file__).with_name("native"), Path(torch.__file__).parent
    sources = b"".join(file.read_bytes() for file in sorted(folder.iterdir()))
    library = SITE / f"device-{hashlib.sha256(sources + torch.__version__.encode()).hexdigest()[:12]}.so"
    if not library.exists():
        flags = ["-std=c++20", "-O1", "-shared", "-fPIC", f"-I{root}/include", f"-L{root}/lib", "-lc10", "-ltorch_cpu"]
        unfinished = library.with_suffix(f".{os.getpid()}")
        subprocess.run(["c++", folder / "device.cpp", "-o", unfinished, *flags], check=True)
        unfinished.rename(library)
    return library


def install(values):
    state.values = values
    torch.ops.load_library(_compiled())
    native.poison(values)
    native.report_host_access_to(ctypes.cast(_on_host_access, ctypes.c_void_p).value)
    if limit := os.environ.get("EMULATED_GPU_LIMIT"):  # bytes that a process may allocate; the GPU's size stays
        native.limit(int(limit))
    resize = torch.UntypedStorage.resize_
    torch.UntypedStorage.resize_ = lambda self, size: (native.reallocate if self.is_cuda else resize)(self, size)
