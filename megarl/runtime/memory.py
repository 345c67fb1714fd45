"""Memory of this run's processes: how much they hold, and how they return what they no longer need.

glibc keeps freed blocks for later ones of the same size. Tensor sizes change with every step, so the blocks of one step
rarely serve the next and a process grows until it is killed; `give_back` returns them to the system.
"""

from __future__ import annotations

import ctypes
import os
import resource
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache, lru_cache
from typing import Any, Protocol

import psutil

from megarl.runtime.fork.startup import READ_AT_LOAD
from megarl.types import Metrics

GIB = 2**30
SPARE_BYTES = GIB // 4  # of freed memory, which a rank or engine may keep between phases
MEASURE_SECONDS = 10.0
COUNT_PAGES_SECONDS = 60.0
KERNEL_CACHES = {"ONEDNN_PRIMITIVE_CACHE_CAPACITY": "64", "LRU_CACHE_CAPACITY": "64"}  # oneDNN's, and torch's above it
LARGE_PAGES = READ_AT_LOAD["GLIBC_TUNABLES"]
CHILDREN = {"megarl.rollout.engines.worker": "engines", "megarl.rewards.worker": "graders"}


class _HeapInfo(ctypes.Structure):
    """glibc's struct mallinfo2."""

    _fields_ = (("before", ctypes.c_size_t * 8), ("fordblks", ctypes.c_size_t), ("keepcost", ctypes.c_size_t))


def give_back(above: int = 0) -> None:
    """Return the freed memory of this process to the system, where the C library knows how to (glibc).

    `above`: only if that is more than so many bytes. What is returned costs page faults when it is needed again.
    """
    if above and (info := _mallinfo()) and info().fordblks <= above:
        return
    if trim := _malloc_trim():
        trim(0)


def limit_kernel_caches() -> None:
    """Keep few of oneDNN's kernels, here and in processes started from here. Call it before the first GEMM.

    It compiles one for each shape of a bf16 GEMM on CPUs, and token counts rarely repeat. Its default of 1,024 kernels
    takes about 1 GiB, and fills over so many steps that it looks like a leak.
    """
    for name, kernels in KERNEL_CACHES.items():
        os.environ.setdefault(name, kernels)


def gpu_used() -> float | None:
    """Return the GiB that all processes together hold of this process's GPU now; None without a GPU."""
    import torch

    if not torch.cuda.is_available():
        return None
    free, total = torch.cuda.mem_get_info()
    return (total - free) / GIB


def has_room_for(size: int) -> bool:
    """Return whether this process can allocate so many more bytes of its device.

    An OOM among collectives can't be recovered from, so ranks ask this first.
    """
    import torch

    try:
        torch.empty(size, dtype=torch.uint8, device="cuda" if torch.cuda.is_available() else "cpu")
    except torch.OutOfMemoryError:
        return False
    return True


@cache
def _malloc_trim() -> Callable[[int], int] | None:
    return getattr(ctypes.CDLL(None), "malloc_trim", None)


@cache
def _mallinfo() -> Callable[[], _HeapInfo] | None:
    if found := getattr(ctypes.CDLL(None), "mallinfo2", None):  # since glibc 2.33
        found.restype = _HeapInfo
    return found


class Ranks(Protocol):
    def gather(self, value: Any, /) -> list[Any]: ...


def memory_of_ranks(mesh: Ranks, lent_bytes: int = 0) -> Metrics:
    """Return memory/*, the GiB held by ranks, engines and graders. Collective.

    Also the largest rank's GiB, the highest peak of a rank so far, and what all ranks lend the engines. Memory that
    several processes share counts once among them.
    """
    everyone = mesh.gather(_of_this_process() | {"lent": lent_bytes / GIB})
    total = {name: sum(one[name] for one in everyone) for name in everyone[0]}
    return {
        "memory/ranks": total["rank"],
        "memory/engines": total["engines"],
        "memory/graders": total["graders"],
        "memory/lent": total["lent"],
        "memory/rank_max": max(one["rank"] for one in everyone),
        "memory/rank_peak": max(one["peak"] for one in everyone),
    }


def resident() -> float:
    """Return the GiB of this process and all that it started. Fast, as memory that they share counts for each."""
    total, process = 0, psutil.Process()
    for one in (process, *process.children(recursive=True)):
        with suppress(psutil.Error):  # it may have just ended
            total += one.memory_info().rss
    return total / GIB


def _of_this_process() -> dict[str, float]:
    """Return the GiB of this process, its peak, and its engines and graders; any other child counts as part of it."""
    return _measured(int(time.monotonic() / COUNT_PAGES_SECONDS))


@lru_cache(maxsize=1)
def _measured(period: int) -> dict[str, float]:
    """Measure once per `period`: a process stands still while the kernel counts its pages, 50 ms for each 2 GiB."""
    process = psutil.Process()
    held = {"rank": _held(process), "engines": 0.0, "graders": 0.0}
    for child in process.children():
        with suppress(psutil.Error):  # it may have just ended
            kind = next((kind for module, kind in CHILDREN.items() if module in child.cmdline()), "rank")
            held[kind] += sum(map(_held, [child, *child.children(recursive=True)]))
    return held | {"peak": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / GIB}


def _held(process: psutil.Process) -> float:
    return process.memory_full_info().pss / GIB
