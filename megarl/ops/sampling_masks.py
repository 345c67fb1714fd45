"""Listed tokens of each row in `linear_logprob`'s tiles: sampling and grammar masks, outside of which the logits become
-inf, and tokens whose log-probs are wanted."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from megarl.ops.transfer import upload

Mask = Callable[[Tensor, int, int], Tensor]  # (a tile, its first row, its first column) -> the tile, masked in place
Find = Callable[[int, int], tuple[tuple[Tensor, ...], Tensor]]  # a tile's corner -> its entries' index, their numbers


class Entries:
    """Those `entries` (rows, ids) that are in the rows that are computed and in the `columns` ids from `start` on. They
    are sorted into tiles on the CPU, so the host never waits for the device."""

    def __init__(self, entries: tuple[Tensor, Tensor], keep: Tensor | None, start: int, columns: int) -> None:
        rows, ids = entries
        is_own = (ids >= start) & (ids < start + columns)
        if keep is not None:
            is_own, rows = is_own & keep[rows], (keep.cumsum(0) - 1)[rows]
        self._entries, self._columns = (rows[is_own], ids[is_own] - start, is_own.nonzero().flatten()), columns

    def of_tiles(self, height: int, width: int, device: torch.device) -> Find:
        (rows, columns, numbers), across = self._entries, -(-self._columns // width)
        tiles, order = (rows // height * across + columns // width).sort()
        places = upload(torch.stack([rows % height, columns % width, numbers])[:, order], device)

        def find(row: int, column: int) -> tuple[tuple[Tensor, ...], Tensor]:
            tile = row // height * across + column // width
            first, last = torch.searchsorted(tiles, torch.tensor([tile, tile + 1])).tolist()
            return tuple(places[:2, first:last]), places[2, first:last]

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
    find = support.of_tiles(height, width, device) if support else None

    def mask(logits: Tensor, row: int, column: int) -> Tensor:
        if find:  # top-k and top-p chose among what a grammar had left
            index, _ = find(row, column)
            kept = logits[index]
            logits.fill_(-torch.inf).index_put_(index, kept)
        elif allowed:
            allowed.apply(logits, row, column)
        return logits

    return mask
