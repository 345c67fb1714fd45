"""Peak memory and time of each phase, on one rank."""

import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from time import monotonic

import torch

from megarl.runtime.cgroups import memory_left, memory_limit
from megarl.runtime.memory import GIB

SAMPLE_SECONDS = 0.05


@dataclass
class PhaseUsage:
    """GiB at the peak of all runs of a phase, and the seconds of the last. Phases within it don't count."""

    gpu: float = 0.0  # of all processes on the rank's GPU, without the free blocks that its allocator caches
    host: float = 0.0  # of all processes on the node, or in the job's control group
    seconds: float = 0.0
    allocated: float = 0.0  # the part of `gpu` that is this rank's tensors


class PhaseMeter:
    """A thread samples the memory of other processes; this one's peak on the GPU is its allocator's, and exact."""

    def __init__(self, device: torch.device) -> None:
        self.usage: dict[str, PhaseUsage] = defaultdict(PhaseUsage)
        self.current = "start"  # the innermost phase that runs, or else the last one
        self.failed: str | None = None  # the innermost phase that an exception has ended
        self._gpu = device if device.type == "cuda" else None
        self._running: list[str] = []
        self._since, self._host = monotonic(), memory_limit()
        self._lock, self._closed = threading.Lock(), threading.Event()
        self._thread = threading.Thread(target=self._watch, name="meter", daemon=True)
        self._thread.start()

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        self._switch([*self._running, name])
        self.usage[name].seconds = 0.0
        try:
            yield
        except BaseException:
            self.failed = self.failed or name
            raise
        finally:
            self._switch(self._running[:-1])

    def close(self) -> None:
        self._closed.set()
        self._thread.join()

    def _switch(self, running: list[str]) -> None:
        with self._lock:
            self._sample(peak=True)
            now = monotonic()
            if self._running:
                self.usage[self.current].seconds += now - self._since
            self._running, self._since, self.current = running, now, running[-1] if running else self.current

    def _watch(self) -> None:
        while not self._closed.wait(SAMPLE_SECONDS):
            with self._lock:
                self._sample(peak=False)

    def _sample(self, peak: bool) -> None:
        usage = self.usage[self.current]
        usage.host = max(usage.host, (self._host - memory_left()) / GIB)
        if self._gpu is not None:
            with suppress(RuntimeError):  # after some errors, which the loop reports, every call of CUDA raises
                own, others = _in_use(self._gpu, peak)
                usage.gpu, usage.allocated = max(usage.gpu, own + others), max(usage.allocated, own)


def _in_use(gpu: torch.device, peak: bool) -> tuple[float, float]:
    """Return the GiB of this process's tensors, with `peak` their most since the last such call, and of all else."""
    cuda = torch.cuda
    reserved, (free, total) = cuda.memory_reserved(gpu), cuda.mem_get_info(gpu)
    others = max(total - free - max(reserved, cuda.memory_reserved(gpu)), 0)  # the loop may allocate meanwhile
    own = cuda.max_memory_allocated(gpu) if peak else cuda.memory_allocated(gpu)
    if peak:
        cuda.reset_peak_memory_stats(gpu)
    return own / GIB, others / GIB
