"""Listed tokens of each row in `linear_logprob`'s tiles: sampling and grammar masks, outside of which the logits become
-inf, and tokens whose log-probs are wanted."""

from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from megarl.ops.transfer import upload

Mask = Callable[[Tensor, int, int], Tensor]  # (a tile, its first row, its first column) -> the tile, masked in place
Find = Callable[[int, int], tuple[tuple[Tensor, ...], Tensor]]  # a tile's corner -> its entries' index, their numbers


class Entries:
    """Those `entries` (rows, ids) that are in the rows that are computed and in the `columns` ids from `start` on. They
    are sorted into tiles on the CPU, so the host never waits for the device."""

    def __init__(self, entries: tuple[Tensor, Tensor], keep: Tensor | None, start: int, columns: int) -> None:
        self._rows, self._ids = (values.numpy() for values in entries)
        self._keep = np.ones(self._rows.max(initial=0) + 1, bool) if keep is None else keep.numpy()
        self._start, self._columns = start, columns

    def tile_lookup(self, height: int, width: int, device: torch.device) -> Find:
        # There can be millions of entries. So the arithmetic is done once per row and id, and the tiles' numbers get
        # the narrowest type, which numpy sorts in linear time. Entries of no tile get a number from `count` on.
        across = max(-(-self._columns // width), 1)
        count = -(-len(self._keep) // height) * across
        narrow = np.min_scalar_type(2 * count)
        ids = np.arange(-self._start, self._columns + 1, dtype=np.int32)  # the last one stands for all later ones
        down, row_in_tile = np.divmod(self._keep.cumsum(dtype=np.int32) - 1, height)
        right, column_in_tile = np.divmod(ids, width)
        tiles = np.where(self._keep, down * across, count).astype(narrow).take(self._rows)
        tiles += np.where((ids >= 0) & (ids < self._columns), right, count).astype(narrow).take(self._ids, mode="clip")
        order = tiles.argsort(kind="stable")
        bounds = tiles.searchsorted(np.arange(count + 1, dtype=narrow), sorter=order).tolist()
        order = order[: bounds[-1]]
        own = row_in_tile.take(self._rows.take(order)), column_in_tile.take(self._ids.take(order)), order
        places = upload(torch.from_numpy(np.stack(own, dtype=np.int32)), device)

        def find(row: int, column: int) -> tuple[tuple[Tensor, ...], Tensor]:
            tile = row // height * across + column // width
            first, last = bounds[min(tile, count)], bounds[min(tile + 1, count)]
            rows, columns, numbers = places[:, first:last].long()
            return (rows, columns), numbers

        return find


class Bitmasks:
    """The grammar masks `allowed` (rows, table) of the rows that are computed, for the ids from `start` on."""

    def __init__(self, allowed: tuple[Tensor, Tensor], keep: Tensor | None, start: int, device: torch.device) -> None:
        self._rows, self._start = allowed[0] if keep is None else allowed[0][keep], start
        self._uploaded, self._table = upload(self._rows, device), upload(allowed[1], device)
        self._bits = upload(torch.tensor([1 << bit for bit in range(8)], dtype=torch.uint8, device="cpu"), device)

    def apply(self, logits: Tensor, row: int, column: int) -> None:
        rows, width = slice(row, row + len(logits)), logits.size(1)
        if self._rows[rows].any():
            byte, bit = divmod(self._start + column, 8)
            packed = self._table[:, byte : byte + (bit + width + 7) // 8][self._uploaded[rows]]
            is_cut = (packed[:, :, None] & self._bits).flatten(1)[:, bit : bit + width] == 0
            logits[: len(is_cut)].masked_fill_(is_cut, -torch.inf)


def masking(support: Entries | None, allowed: Bitmasks | None, height: int, width: int, device: torch.device) -> Mask:
    find = support.tile_lookup(height, width, device) if support else None

    def mask(logits: Tensor, row: int, column: int) -> Tensor:
        if find:  # top-k and top-p chose among what a grammar had left
            index, _ = find(row, column)
            kept = logits[index]
            logits.fill_(-torch.inf).index_put_(index, kept)
        elif allowed:
            allowed.apply(logits, row, column)
        return logits

    return mask
