"""Objects with large arrays between ranks. torch's own functions would copy each array three times on the way."""

import pickle
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from megarl.workers.ipc import pickle_apart


class _Envelope(NamedTuple):
    """A pickled object without the contents of its large NumPy arrays, which travel as tensors after it."""

    pickled: bytes
    sizes: list[int]  # of those arrays, in bytes


def send(value: object, destination: int, group: dist.ProcessGroup | None) -> None:
    envelope, buffers = _pack(value)
    dist.send_object_list([envelope], dst=destination, group=group)
    for buffer in buffers:
        dist.send(buffer, destination, group)


def receive(source: int, group: dist.ProcessGroup | None) -> Any:
    box: list[Any] = [None]
    dist.recv_object_list(box, src=source, group=group)
    return _unpack(box[0], lambda buffer: dist.recv(buffer, source, group))


def broadcast(value: object, source: int, group: dist.ProcessGroup | None) -> Any:
    """Return the `value` of the rank `source` on all ranks of the group. Collective."""
    if dist.get_rank() != source:
        box: list[Any] = [None]
        dist.broadcast_object_list(box, src=source, group=group)
        return _unpack(box[0], lambda buffer: dist.broadcast(buffer, source, group))
    envelope, buffers = _pack(value)
    dist.broadcast_object_list([envelope], src=source, group=group)
    for buffer in buffers:
        dist.broadcast(buffer, source, group)
    return value


def _pack(value: object) -> tuple[_Envelope, list[Tensor]]:
    """Return the object's envelope, and its large arrays as u8 tensors that share their memory."""
    pickled, arrays = pickle_apart(value)
    buffers = [torch.frombuffer(array, dtype=torch.uint8) for array in arrays]
    return _Envelope(pickled, [len(buffer) for buffer in buffers]), buffers


def _unpack(envelope: _Envelope, fill: Callable[[Tensor], object]) -> Any:
    """Return the object of an envelope. `fill` receives each of its buffers in turn."""
    buffers = [np.empty(size, np.uint8) for size in envelope.sizes]
    for buffer in buffers:
        fill(torch.from_numpy(buffer))
    return pickle.loads(envelope.pickled, buffers=buffers)
