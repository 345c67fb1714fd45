"""What both ends of a weight sync share: its errors, a worker's description and report, and shared memory."""

import os
import socket
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from megarl.resharding.boxes import Shards
from megarl.resharding.checksum import Checksum
from megarl.resharding.steps import Slice
from megarl.runtime.memfd import memfd_create
from megarl.types import UntrustedSamplesError

WORKER_EXTENSION = "megarl.rollout.weight_sync.vllm_worker.Extension"


class WeightTransferError(UntrustedSamplesError):
    """A weight sync failed: the engines serve nothing until a complete one succeeds."""

    is_final = False  # as when a link or an engine fails during the transfer

    def prefixed(self, *prefix: str) -> WeightTransferError:
        """Return an error of the same type, without the traceback, whose frames would keep buffers alive."""
        return type(self)(" ".join([*prefix, str(self)]))


class CudaIpcError(WeightTransferError):
    """GPU memory can't be shared between a rank and a worker."""


class WrongWeights(WeightTransferError):
    """An engine's checksums differ from the learner's."""

    is_final = True


class DamagedWeights(WrongWeights):
    """An engine's weights have changed since they were synced."""


@dataclass(frozen=True)
class SyncFailure:
    """How a worker returns its error. vLLM's executor for several workers would raise a bare one as a RuntimeError."""

    error: WeightTransferError


class Place(NamedTuple):
    """Where a process keeps its weights."""

    node: str  # equal for processes that can open each other's files in /proc
    gpu: str | None  # UUID

    @classmethod
    def of(cls, device: torch.device) -> Place:
        boot = Path("/proc/sys/kernel/random/boot_id")
        namespaces = [os.stat(f"/proc/self/ns/{kind}").st_ino for kind in ("pid", "net")]
        node = f"{socket.gethostname()} {boot.read_text().strip() if boot.exists() else ''} {namespaces}"
        return cls(node, str(torch.cuda.get_device_properties(device).uuid) if device.type == "cuda" else None)


@dataclass(frozen=True)
class WorkerLayout:
    """What a vLLM worker needs of each tensor, and in which dtype."""

    place: Place
    shards: Shards
    dtypes: dict[str, torch.dtype]


@dataclass(frozen=True)
class Receipt:
    """A worker's report of a sync."""

    checksums: list[Checksum]
    seconds: dict[str, float]


def slice_view(buffer: Tensor, where: Slice, dtype: torch.dtype) -> Tensor:
    """Return a slice's place in a buffer of bytes, in the shape of its box."""
    return buffer[where.offset : where.offset + where.box.numel * dtype.itemsize].view(dtype).view(where.box.shape)


def synchronize(device: torch.device) -> None:
    if device.type == "cuda":
        torch.cuda.current_stream(device).synchronize()


def listed(names: list[str]) -> str:
    return ", ".join(names[:4]) + f" and {len(names) - 4} more" * (len(names) > 4)


class SharedMemory:
    """Anonymous memory that other processes open by its path: the kernel frees it however this process ends."""

    def __init__(self) -> None:
        self._descriptor = memfd_create("megarl-weights")
        self.path = f"/proc/{os.getpid()}/fd/{self._descriptor}"
        self.data = torch.empty(0, dtype=torch.uint8)

    @property
    def size(self) -> int:
        return self.data.numel()

    def grow(self, size: int) -> None:
        """Grow to at least `size` bytes."""
        if size > self.size:
            os.ftruncate(self._descriptor, size)  # torch could do it too, but would clear the first byte
            self.data = map_file(self.path, size)

    def close(self) -> None:
        os.close(self._descriptor)


def map_file(path: str, size: int) -> Tensor:
    """Return the file's memory as a tensor, u8[size]."""
    return torch.from_file(path, shared=True, size=size, dtype=torch.uint8)
