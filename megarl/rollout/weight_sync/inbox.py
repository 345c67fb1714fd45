"""The last hop: two buffers that a rank fills in turn, and that the vLLM workers beside it read.

The buffers are GPU memory shared by CUDA IPC, or else shared host memory. The rank owns them, so a worker's death takes
nothing from under a collective. A pair of pipes for each worker says when a buffer is full and when it has been read.
"""

import os
import select
import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.multiprocessing.reductions import rebuild_cuda_tensor, reduce_tensor

from megarl.rollout.weight_sync.transfer import CudaIpcError, SharedMemory, WeightTransferError, map_file
from megarl.runtime.libraries.patches import expect
from megarl.runtime.messages.error_text import first_line

IPC_DEVICE = 6  # position of the device's index among the arguments of rebuild_cuda_tensor


@dataclass(frozen=True)
class Address:
    """How one worker opens an inbox."""

    size: int  # bytes of each buffer
    memory: str | tuple[Any, ...]  # the path of host memory, or an IPC handle
    filled: str  # paths of the pipes
    read: str


class Inbox:
    """The rank's end. A worker that dies, or is silent for too long, is dropped: its engine is restarted later."""

    def __init__(
        self, size: int, device: torch.device, workers: Iterable[int], pinned: bool, spare: Tensor | None = None
    ) -> None:
        """Raises CudaIpcError if GPU memory can't be shared. `spare`: an earlier inbox's buffers on this GPU,
        which are reused because torch never frees memory that a dead process had opened."""
        self._shared, self._pinned = None, pinned and device.type == "cpu"
        if device.type == "cuda":
            self.buffers = spare if spare is not None and spare.size(1) >= size else _shareable(size, device)
            memories: dict[int, Any] = {worker: _ipc_handle(self.buffers) for worker in workers}
        else:
            self._shared = SharedMemory()
            self._shared.grow(2 * size)
            self.buffers = self._shared.data.view(2, size)
            memories = dict.fromkeys(workers, self._shared.path)
        if self._pinned:
            _pin(self.buffers)
        self.addresses: dict[int, Address] = {}
        self._pipes: dict[int, tuple[int, int]] = {}  # worker -> this end of both
        self._far_ends: list[int] = []
        self._readers: list[list[int]] = [[], []]  # of each buffer
        for worker, memory in memories.items():
            (their_filled, filled), (read, their_read) = os.pipe(), os.pipe()
            self._pipes[worker] = filled, read
            self._far_ends += [their_filled, their_read]
            paths = (f"/proc/{os.getpid()}/fd/{end}" for end in (their_filled, their_read))
            self.addresses[worker] = Address(self.buffers.size(1), memory, *paths)

    def opened(self) -> None:
        """Call this once the workers have opened the pipes: from then on their death closes them."""
        while self._far_ends:
            os.close(self._far_ends.pop())

    def free(self, number: int, seconds: float) -> Tensor:
        """Return the buffer of a round, once its previous content has been read. All readers together get `seconds`:
        engines that wait for this rank meanwhile must not reach their own limit."""
        readers, deadline = self._readers[number % 2], time.monotonic() + seconds
        while readers:
            if (worker := readers.pop()) in self._pipes:
                poll, read = select.poll(), self._pipes[worker][1]
                poll.register(read, select.POLLIN)
                if not (poll.poll(1000 * max(deadline - time.monotonic(), 0)) and os.read(read, 1)):
                    self._drop(worker)
        return self.buffers[number % 2]

    def filled(self, number: int, workers: Iterable[int]) -> None:
        """Tell these workers that the buffer of a round is complete. The device must have finished writing it."""
        for worker in workers:
            if worker in self._pipes:
                try:
                    os.write(self._pipes[worker][0], b"\0")
                    self._readers[number % 2].append(worker)
                except BrokenPipeError:
                    self._drop(worker)

    def close(self) -> None:
        self.opened()
        for worker in list(self._pipes):
            self._drop(worker)
        if self._pinned:
            _unpin(self.buffers)
        if self._shared:
            self._shared.close()

    def _drop(self, worker: int) -> None:
        for end in self._pipes.pop(worker):
            os.close(end)


class InboxReader:
    """A worker's end. Raises CudaIpcError if GPU memory can't be opened."""

    def __init__(self, address: Address, device: torch.device) -> None:
        self._pinned = isinstance(address.memory, str) and device.type == "cuda"
        if isinstance(address.memory, str):
            self._buffers = map_file(address.memory, 2 * address.size).view(2, address.size)
        else:
            self._buffers = _open_ipc_handle(address.memory, device)
        if self._pinned:
            _pin(self._buffers)
        self._filled, self._read = os.open(address.filled, os.O_RDONLY), os.open(address.read, os.O_WRONLY)

    def wait(self, number: int) -> Tensor:
        """Return the buffer of a round, once it is full. Raises WeightTransferError if the rank is gone."""
        if not os.read(self._filled, 1):
            raise WeightTransferError(f"its rank stopped sending before round {number}")
        return self._buffers[number % 2]

    def done(self) -> None:
        """Hand the buffer back. The device must have finished reading it."""
        try:
            os.write(self._read, b"\0")
        except BrokenPipeError:  # the rank has stopped waiting, and may have overwritten what was being read
            raise WeightTransferError("its rank stopped waiting for it") from None

    def close(self) -> None:
        os.close(self._filled)
        os.close(self._read)
        if self._pinned:
            _unpin(self._buffers)


def _ipc_handle(tensor: Tensor) -> tuple[Any, ...]:
    try:
        return reduce_tensor(tensor)[1]
    except RuntimeError as error:
        raise CudaIpcError(f"CUDA IPC failed: {first_line(error)}") from None


def _open_ipc_handle(handle: tuple[Any, ...], device: torch.device) -> Tensor:
    arguments = list(handle)
    arguments[IPC_DEVICE] = device.index  # the same GPU has another index in this process
    try:
        return rebuild_cuda_tensor(*arguments)
    except RuntimeError as error:
        raise CudaIpcError(f"CUDA IPC failed: {first_line(error)}") from None


def _shareable(size: int, device: torch.device) -> Tensor:
    """Allocate two buffers outside of expandable segments: sharing those needs pidfd_getfd, which containers forbid."""
    settings = os.environ.get("PYTORCH_CUDA_ALLOC_CONF") or os.environ.get("PYTORCH_ALLOC_CONF", "")
    if expandable := "expandable_segments:True" in settings:
        expect("_C._accelerator_setAllocatorSettings")
        torch.cuda.empty_cache()
        torch._C._accelerator_setAllocatorSettings(settings.replace("segments:True", "segments:False"))
    buffers = torch.empty(2, size, dtype=torch.uint8, device=device)
    if expandable:
        torch._C._accelerator_setAllocatorSettings(settings)
    return buffers


def _pin(memory: Tensor) -> None:
    torch.cuda.check_error(torch.cuda.cudart().cudaHostRegister(memory.data_ptr(), memory.nbytes, 0))


def _unpin(memory: Tensor) -> None:
    torch.cuda.cudart().cudaHostUnregister(memory.data_ptr())
