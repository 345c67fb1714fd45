"""Listed tokens of each row in `linear_logprob`'s tiles: sampling masks, outside of which the logits become -inf, and
tokens whose log-probs are wanted."""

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


def masking(support: Entries | None, height: int, width: int, device: torch.device) -> Mask:
    if support is None:
        return lambda logits, row, column: logits
    find = support.of_tiles(height, width, device)

    def mask(logits: Tensor, row: int, column: int) -> Tensor:
        index, _ = find(row, column)
        kept = logits[index]
        return logits.fill_(-torch.inf).index_put_(index, kept)

    return mask
