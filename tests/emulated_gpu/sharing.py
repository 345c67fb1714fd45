"""What processes on one GPU share: its identity, its free memory, and buffers, by CUDA IPC or in pinned memory."""

import ctypes
import mmap
import os
import stat
from contextlib import suppress
from functools import cache
from pathlib import Path
from types import SimpleNamespace

import psutil
import torch

from emulated_gpu.device import call_site, native
from megarl.runtime.memfd import memfd_create

NODE = "EMULATED_NODE"  # names a folder in which processes tell each other how much memory they hold
NO_IPC = "EMULATED_NO_IPC"  # `export` or `open`: this side of CUDA IPC fails, as in some containers
_exported = {}  # address -> the file that backs it
_published = {}  # file -> its mapping, which the allocator writes to
_write = os.write


def gpu_of(index):
    """Return the number in its node of the GPU that has this index in this process."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    return int(visible.split(",")[index]) if visible else index


def publish_memory(index):
    """From now on, let other processes see what this one has allocated."""
    if folder := os.environ.get(NODE):
        with Path(folder, f"{gpu_of(index)}-{os.getpid()}").open("a+b") as file:
            file.truncate(8)
            mapping = _published.setdefault(file.name, mmap.mmap(file.fileno(), 8))
        native.publish_at(ctypes.addressof(ctypes.c_int64.from_buffer(mapping)))


def held_by_others(index):
    held, folder = 0, os.environ.get(NODE)
    for file in Path(folder).glob(f"{gpu_of(index)}-*") if folder else ():
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(int(file.name.partition("-")[2]))
            if process.pid != os.getpid() and process.status() != psutil.STATUS_ZOMBIE:
                held += int.from_bytes(file.read_bytes(), "little")
    return held


def _checked_write(descriptor, data):
    """A write to a pipe may hand a shared buffer to another process, which can't wait for this one's kernels."""
    if stat.S_ISFIFO(os.fstat(descriptor).st_mode) and (pending := native.pending_on_shared_memory()):
        raise RuntimeError(f"race: {call_site()} tells another process to use a shared buffer that {pending}")
    return _write(descriptor, data)


@cache
def _allocator():
    """The caching allocator's settings, and whether it has ever been without expandable segments."""
    settings = os.environ.get("PYTORCH_CUDA_ALLOC_CONF") or os.environ.get("PYTORCH_ALLOC_CONF", "")
    return SimpleNamespace(settings=settings, was_plain="expandable_segments:True" not in settings)


def _set_allocator(settings):
    _allocator().settings = settings
    _allocator().was_plain |= "expandable_segments:False" in settings


def _export(storage):
    _check_error(os.environ.get(NO_IPC) == "export")
    if not _allocator().was_plain:  # containers forbid the call with which expandable segments are shared
        raise RuntimeError("pidfd_getfd: Operation not permitted")
    size, index = storage.nbytes(), storage.device.index
    if storage.data_ptr() not in _exported:
        file = memfd_create("cuda-ipc")
        _write(file, ctypes.string_at(storage.data_ptr(), size))
        native.map_file(storage, file, size, True)
        _exported[storage.data_ptr()] = file, storage  # torch, too, keeps what another process may have opened
    os.write = _checked_write
    handle = f"{gpu_of(index)} /proc/{os.getpid()}/fd/{_exported[storage.data_ptr()][0]}"
    return index, handle.encode(), size, 0, b"", 0, b"", False


def _open(index, handle, size, *_):
    _check_error(os.environ.get(NO_IPC) == "open")
    gpu, path = handle.decode().split()
    storage = torch.empty(0, device=torch.device("cuda", index)).untyped_storage()
    if int(gpu) != gpu_of(index):
        raise RuntimeError(f"CUDA error: cuda:{index} can't open memory of GPU {gpu}")
    with open(path, "r+b") as file:
        native.map_file(storage, file.fileno(), size, False)
    os.write = _checked_write
    return storage


def _register(address, size, flags):
    os.write = _checked_write
    return int(not native.pin(address, size))


def _check_error(code):
    if code:
        raise RuntimeError("CUDA error: invalid argument")


def install():
    runtime = SimpleNamespace(cudaHostRegister=_register, cudaHostUnregister=lambda at: int(not native.unpin(at)))
    torch.cuda.cudart, torch.cuda.check_error = lambda: runtime, _check_error
    torch._C._accelerator_setAllocatorSettings = _set_allocator
    torch._C._accelerator_getAllocatorSettings = lambda: _allocator().settings
    torch.UntypedStorage._share_cuda_ = _export
    torch.UntypedStorage._new_shared_cuda = staticmethod(_open)
    torch.UntypedStorage._release_ipc_counter_cuda = staticmethod(lambda *_: None)
    os.register_at_fork(after_in_child=_allocator.cache_clear)
