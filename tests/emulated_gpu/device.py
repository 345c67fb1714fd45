"""ATen's kernels for the emulated device. Its tensors are ordinary torch.Tensors on cuda:0; the CPU computes them.

Without `state.values`, kernels on large floating-point tensors only allocate their results, which read as zeros.
Integers (positions, routes, split sizes) are computed, unless `state.integers` is off too.
"""

import hashlib
import os
import subprocess
import sys
import warnings
from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import torch

from emulated_gpu import SITE

aten, native = torch.ops.aten, torch.ops.emulated_gpu
GPU = torch.device("cuda", 0)
LARGE = 1024  # elements
CPU_KEYS = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
VIEWS = {"as_strided", "view", "_reshape_alias", "unfold", "set_", "is_set_to", "view_as_real", "view_as_complex"}
SYNCS = {"_local_scalar_dense", "nonzero", "masked_select", "equal", "_unique2", "unique_dim", "bincount"}
INDEXED = {"index", "_index_put_impl_"}  # their indices may be on the CPU
GEMMS = {"mm", "bmm", "addmm", "addmm_", "baddbmm", "_grouped_mm"}
CUDA_ONLY = {"mm.dtype", "mm.dtype_out", "addmm.dtype", "addmm.dtype_out", "_grouped_mm"}
CALLERS = ("megarl", "megatron", "transformer_engine.")


@dataclass
class State:
    """The mode of the device, and what it has counted."""

    values: bool = True
    integers: bool = True  # false: without `values`, large integer tensors aren't computed either
    alone: bool = False  # no other rank is real; may be set until the first process group is made
    skew: float = 1.0  # shapes only: the first experts get this many times their share of the tokens
    flop: int = 0  # of GEMMs and attention
    kernels: Counter = field(default_factory=Counter)  # name -> launches
    syncs: Counter = field(default_factory=Counter)  # "module:line reason" -> times that the host waited for the device

    def reset(self):
        self.flop, self.kernels, self.syncs = 0, Counter(), Counter()
        native.reset_peaks()


state = State()
_library = torch.library.Library("aten", "IMPL")
_meta_results = {}  # (kernel, shapes of its arguments) -> what `_call` returns for meta tensors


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


def call_site():
    """Return the nearest calling line of megarl, Megatron or Transformer Engine."""
    frame = sys._getframe()
    while frame and not frame.f_globals.get("__name__", "").startswith(CALLERS):
        frame = frame.f_back
    return f"{frame.f_globals['__name__']}:{frame.f_lineno}" if frame else "?"


def sync(reason):
    state.syncs[f"{call_site()} {reason}"] += 1


def launch(name, given, scalars=False):
    """Count a kernel, and refuse tensors that a GPU couldn't read. `scalars`: it accepts CPU scalars."""
    state.kernels[name] += 1
    for t in tensors(given):
        if not t.is_cuda and not (scalars and t.dim() == 0):
            raise RuntimeError(f"{name}: expected all tensors on cuda:0, found {list(t.shape)} on {t.device}")
        if t.numel() and not t.untyped_storage().nbytes():
            raise RuntimeError(f"{name}: illegal memory access, the storage of {list(t.shape)} was freed")


def _kernel(op, name, *args, **kwargs):
    """Stand in for the CUDA kernel of any ATen op."""
    given = tensors([args, *kwargs.values()])
    launch(name, [args[0], args[2:]] if name in INDEXED else given, scalars=True)
    if waits := _waits(name, args, kwargs):
        sync(name)
    if name in GEMMS:
        left, right = args[1:3] if "add" in name else args[:2]
        state.flop += 2 * left.numel() * right.size(-1)
    if op._overloadname.startswith("dtype") and name in ("mm", "addmm"):
        op = partial(_in_output_dtype, getattr(torch, name))
    elif op._overloadname == "Tensor" and len(given) == 1 and len(args) > 1:  # a number that torch had wrapped
        op = op.overloadpacket
    if not state.values and not waits and (allocated := _shapes_only(op, name, args, kwargs, given)) is not None:
        return allocated
    on_host = mapped(lambda t: host(t) if t.numel() else _like(t, "cpu"), (args, kwargs), "cpu")
    results, places = _call(op, *on_host)

    def to_device(t):
        out = _resized(given[places[id(t)]], t.shape) if id(t) in places else _like(t)
        if out.data_ptr() != t.data_ptr() and not is_skipped(t):
            host(out).copy_(t)
        return out

    return mapped(to_device, results)


def _waits(name, args, kwargs):
    """Whether CUDA's kernel makes the host wait: its result has a shape or a value that the host needs."""
    if name in INDEXED:
        by_mask_or_host = any(t.dtype is torch.bool or t.is_cpu for t in tensors(args[1]))
        return by_mask_or_host and (name == "index" or args[2].numel() > 1)  # x[mask] = number is a masked_fill
    return name in SYNCS or (name == "repeat_interleave" and kwargs.get("output_size") is None)


def _in_output_dtype(gemm, *args, **kwargs):
    """A GEMM with `out_dtype`, its last argument, which only CUDA has."""
    return gemm(*(t.to(args[-1]) for t in args[:-1]), **kwargs)


def _shapes_only(op, name, args, kwargs, given):
    """Allocate the results of an op without computing them; None if they must be computed."""
    key = name, repr(mapped(lambda t: (t.shape, t.stride(), t.dtype), (args, kwargs)))
    if key not in _meta_results:
        _meta_results[key] = _call(op, *mapped(partial(_like, device="meta"), (args, kwargs), "meta"))
    results, places = _meta_results[key]
    made = tensors(results)
    routes = name == "topk" or (name == "sort" and args[0].dtype is torch.bool)  # the latter orders tokens by expert
    if not routes and not (all(map(is_payload, made)) and any(map(is_skipped, made + given))):
        return None
    out = mapped(lambda t: _resized(given[places[id(t)]], t.shape) if id(t) in places else _like(t), results)
    if name == "topk":  # routers choose the experts round-robin
        experts = torch.arange(out[1].numel()) % int(args[0].size(-1) / state.skew)
        host(out[1]).copy_(experts.view(out[1].shape))
    return out


def _call(op, args, kwargs):
    """Return an op's results and, for those that are its arguments, their places among these."""
    results = op(*args, **kwargs)
    made = {id(t) for t in tensors(results)}
    return results, {id(t): i for i, t in enumerate(tensors([args, *kwargs.values()])) if id(t) in made}


def _like(t, device=GPU):
    return torch.empty_strided(t.shape, t.stride(), dtype=t.dtype, device=device)


def _resized(t, size, memory_format=None):
    if t.shape == tuple(size):
        return t
    needed = (t.storage_offset() + torch.Size(size).numel()) * t.itemsize
    if needed > t.untyped_storage().nbytes():
        content = host(t).clone()
        t.untyped_storage().resize_(needed)
        host(t).copy_(content)
    return aten.resize_.default.redispatch(CPU_KEYS, t, size)


def _copy(to, source, non_blocking=False):
    source = torch.as_tensor(source)
    launch("copy_", [t for t in (to, source) if t.is_cuda])
    if to.device != source.device and to.numel() and not (non_blocking and (source if to.is_cuda else to).is_pinned()):
        sync("copy to the device" if to.is_cuda else "copy to the host")
    if not is_skipped(to) or (to.is_cpu and not non_blocking):
        host(to).copy_(host(source))
    else:
        source.expand(to.shape)  # raises if the shapes don't fit
    return to


def _compiled():
    """Return device.cpp as a library, compiled at its first use (10 s)."""
    source, root = Path(__file__).with_suffix(".cpp"), Path(torch.__file__).parent
    digest = hashlib.sha256(source.read_bytes() + torch.__version__.encode()).hexdigest()[:12]
    library = SITE / f"device-{digest}.so"
    if not library.exists():
        flags = ["-std=c++20", "-O1", "-shared", "-fPIC", f"-I{root}/include", f"-L{root}/lib", "-lc10", "-ltorch_cpu"]
        unfinished = library.with_suffix(f".{os.getpid()}")
        subprocess.run(["c++", source, "-o", unfinished, *flags], check=True)
        unfinished.rename(library)
    return library


def install(values):
    state.values = values
    torch.ops.load_library(_compiled())
    native.poison(values)
    if limit := os.environ.get("EMULATED_GPU_LIMIT"):  # bytes that a process may allocate; the GPU's size stays
        native.limit(int(limit))
    has_kernel = torch._C._dispatch_has_kernel_for_dispatch_key
    own = {"copy_": _copy, "resize_": _resized}
    with warnings.catch_warnings(action="ignore"):
        for qualified in torch._C._dispatch_get_all_op_names():
            space, _, full = qualified.partition("::")
            name, _, overload = full.partition(".")
            if space != "aten" or has_kernel(qualified, "CUDA"):
                continue
            if has_kernel(qualified, "CPU") or full in CUDA_ONLY or full in own:
                op = getattr(getattr(aten, name), overload or "default")
                generic = partial(op.redispatch, CPU_KEYS) if name in VIEWS else partial(_kernel, op, name)
                _library.impl(full, own.get(full, generic), "CUDA")
    resize = torch.UntypedStorage.resize_
    torch.UntypedStorage.resize_ = lambda self, size: (native.reallocate if self.is_cuda else resize)(self, size)
