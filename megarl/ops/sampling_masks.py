"""Sampling masks for `linear_logprob`: in each tile, the logits of tokens that the sampler had cut become -inf."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from megarl.ops.transfer import upload

Mask = Callable[[Tensor, int, int], Tensor]  # (a tile, its first row, its first column) -> the tile, masked in place


class SamplingMasks:
    """The entries of `support` in the rows that are computed and in the `columns` ids from `start` on. They are sorted
    into tiles on the CPU, so the host never waits for the device."""

    def __init__(self, support: tuple[Tensor, Tensor] | None, keep: Tensor | None, start: int, columns: int) -> None:
        self._entries: tuple[Tensor, Tensor] | None = None
        self._columns = columns
        if support is not None:
            rows, ids = support
            is_own = (ids >= start) & (ids < start + columns)
            if keep is not None:
                is_own, rows = is_own & keep[rows], (keep.cumsum(0) - 1)[rows]
            self._entries = rows[is_own], ids[is_own] - start

    def of_tiles(self, height: int, width: int, device: torch.device) -> Mask:
        if self._entries is None:
            return lambda logits, row, column: logits
        (rows, columns), across = self._entries, -(-self._columns // width)
        tiles, order = (rows // height * across + columns // width).sort()
        places = upload(torch.stack([rows % height, columns % width])[:, order], device)

        def mask(logits: Tensor, row: int, column: int) -> Tensor:
            tile = row // height * across + column // width
            first, last = torch.searchsorted(tiles, torch.tensor([tile, tile + 1])).tolist()
            index = tuple(places[:, first:last])
            kept = logits[index]
            return logits.fill_(-torch.inf).index_put_(index, kept)

        return mask
