"""Checksums that don't depend on sharding, computed on the device that holds the weights.

A tensor's checksum is the sum, modulo 2^64, of each element's bits times three odd keys: those of its expert, its row
and its column. So the checksums of any shards add up to that of the tensor. A flipped bit always changes it, and a
slice in the wrong place does with overwhelming probability.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from megarl.resharding.boxes import Box

CHUNK = {"cpu": 2**20, "cuda": 2**24}  # elements at a time; a GPU widens each to 8 bytes
BITS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class Checksum(NamedTuple):
    tensor: str
    box: Box
    value: int


class Checksums:
    """Collects the checksums of shards, without waiting for the device until `take`."""

    def __init__(self) -> None:
        self._shards: list[tuple[str, Box]] = []
        self._sums: list[Tensor] = []
        self._keys: dict[tuple[int, torch.device], Tensor] = {}

    def add(self, tensor: str, box: Box, read: Callable[[Box], Tensor], device: torch.device) -> None:
        """`read` returns the values of a part of the box, on this device."""
        count = 1 << max(span.stop for span in box).bit_length()
        if (count, device) not in self._keys:
            self._keys[count, device] = _keys(count).to(device)
        keys, total = self._keys[count, device], torch.zeros((), dtype=torch.int64, device=device)
        for chunk in box.chunks(CHUNK[device.type]):
            experts, rows, columns = (keys[axis, span.start : span.stop] for axis, span in enumerate(chunk))
            values = read(chunk)
            of_rows = _row_sums(values.view(BITS[values.element_size()]), columns)
            total += ((of_rows * rows).sum(1) * experts).sum()
        self._shards.append((tensor, box))
        self._sums.append(total)

    def take(self) -> list[Checksum]:
        values = torch.stack(self._sums).tolist() if self._sums else []
        found = [Checksum(*shard, value) for shard, value in zip(self._shards, values, strict=True)]
        self._shards, self._sums = [], []
        return found


def totals(checksums: Iterable[Checksum]) -> dict[str, int | None]:
    """Add up the shards of each tensor. Replicas of a shard count once; a tensor whose replicas differ gets None."""
    shards: dict[str, dict[Box, set[int]]] = defaultdict(lambda: defaultdict(set))
    for tensor, box, value in checksums:
        shards[tensor][box].add(value)
    return {
        tensor: sum(map(sum, boxes.values())) % 2**64 if all(len(one) == 1 for one in boxes.values()) else None
        for tensor, boxes in shards.items()
    }


def _row_sums(bits: Tensor, keys: Tensor) -> Tensor:
    """Return the product of each row with the columns' keys, modulo 2^64."""
    if bits.is_cpu:  # numpy does it without temporaries, which takes half the time
        shared = np.from_dlpack(bits)  # .numpy() would make the storage unresizable, and offloading resizes it
        return torch.from_numpy(np.einsum("erc,c->er", shared, keys.numpy()))
    return (bits * keys).sum(2)


@lru_cache(maxsize=32)
def _keys(count: int) -> Tensor:
    """Return the odd keys of the first `count` positions on each axis, i64[3, count], by SplitMix64."""
    x = np.arange(1, 3 * count + 1, dtype=np.uint64) * np.uint64(0x9E3779B97F4A7C15)
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        x = (x ^ x >> np.uint64(shift)) * np.uint64(factor)
    x = x ^ x >> np.uint64(31) | np.uint64(1)
    return torch.from_numpy(x.view(np.int64).reshape(count, 3).T.copy())
