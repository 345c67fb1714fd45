"""Weight transfer through shared memory, as a backend of vLLM's own weight-transfer lifecycle.

The sender (`Bucket`) packs tensors into a shared-memory file. The engine side (`SharedMemoryTransfer`, which `register`
makes known to vLLM) checks that each bucket arrives unchanged, in its turn and in its own update, and loads it. At the
end it refuses an update if any bucket, tensor or parameter is missing. vLLM is imported only where its engine runs.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Any

import numpy as np
import torch
import xxhash
from torch import Tensor

from megarl.runtime.memfd import memfd_create
from megarl.types import Untrustworthy

BACKEND = "megarl_shared_memory"
WORKER_EXTENSION = "megarl.rollout.weight_sync.vllm_worker.Extension"
Message = dict[str, Any]  # what the engine needs to read a bucket
Tensors = Iterable[tuple[str, Tensor]]


class WeightTransferError(Untrustworthy):
    """The engine refused weights: it serves nothing until a complete update succeeds."""


class DamagedWeights(WeightTransferError):
    """The engine's weights differ from what was loaded into it."""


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


class Bucket:
    """Shared memory into which tensors are packed, one bucketful after another: as `dtype`, or in their own type if
    that is more exact."""

    def __init__(self, dtype: torch.dtype | None = None) -> None:
        self.memory, self._dtype = SharedMemory(), dtype

    def pack(self, tensors: Tensors) -> Message | None:
        """Replace the content by these tensors and return its description; None if there are no tensors."""
        entries, end = [], 0
        for name, tensor in tensors:
            dtype = torch.promote_types(tensor.dtype, self._dtype or tensor.dtype)
            size = tensor.numel() * dtype.itemsize
            self.memory.grow(end + size)
            self.memory.data[end : end + size].view(dtype).view(tensor.shape).copy_(tensor.detach())
            kind, shape = str(dtype).removeprefix("torch."), list(tensor.shape)
            entries.append({"name": name, "dtype": kind, "shape": shape, "offset": end})
            end += -(-size // 64) * 64  # aligned
        if not entries:
            return None
        self.memory.grow(end)
        return {
            "path": self.memory.path,
            "size": end,
            "checksum": checksum(self.memory.data[:end]),
            "entries": entries,
        }

    def close(self) -> None:
        self.memory.close()


def content(message: Message) -> np.ndarray:
    """Return the bucket's bytes, u8[size]. This process must share the memory that they are in."""
    return map_file(message["path"], message["size"]).numpy()


def land(message: Message, content: np.ndarray, memory: SharedMemory) -> Message:
    """Copy a bucket that came by another way into `memory`; return the message for an engine that reads it there."""
    memory.grow(content.size)
    memory.data[: content.size] = torch.from_numpy(content)
    return message | {"path": memory.path}


def map_file(path: str, size: int) -> Tensor:
    """Return the file's memory as a tensor, u8[size]."""
    return torch.from_file(path, shared=True, size=size, dtype=torch.uint8)


def checksum(data: Tensor) -> str:
    return xxhash.xxh3_64_hexdigest(data.numpy())  # type: ignore[arg-type]


def register() -> None:
    """Make the backend known to vLLM in this process, whichever plugins vLLM loads."""
    from vllm.distributed.weight_transfer.factory import WeightTransferEngineFactory

    if BACKEND not in WeightTransferEngineFactory._registry:
        WeightTransferEngineFactory.register_engine(
            BACKEND, "megarl.rollout.weight_sync.vllm_transfer", "SharedMemoryTransfer"
        )
