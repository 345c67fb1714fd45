"""Listed tokens of each row in `linear_logprob`'s tiles: grammar masks, outside of which the logits become -inf,
sampling masks, over which log-probs are renormalised, and tokens whose log-probs are wanted."""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from megarl.ops.implementation import implementation
from megarl.ops.reference import soft_cap_slope, soft_capped
from megarl.ops.transfer import upload

Find = Callable[[int, int], tuple[tuple[Tensor, ...], Tensor]]  # a tile's corner -> its entries' index, their numbers


class Entries:
    """Those `entries` (rows, ids) that are in the rows that are computed and in the `columns` ids from `start` on. They
    are sorted into tiles on the CPU, so the host never waits for the device."""

    def __init__(self, entries: tuple[Tensor, Tensor], keep: Tensor | None, start: int, columns: int) -> None:
        self._rows, self._ids = (values.numpy() for values in entries)
        self._keep = np.ones(self._rows.max(initial=0) + 1, bool) if keep is None else keep.numpy()
        self._start, self._columns = start, columns

    def places_in_rows(self) -> np.ndarray:
        """Return i32[N]: how many entries of its row come before each entry. The rows must be in ascending order."""
        sizes = np.bincount(self._rows).astype(np.int32)
        return np.arange(len(self._rows), dtype=np.int32) - np.repeat(sizes.cumsum(dtype=np.int32) - sizes, sizes)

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


class KeptRows(NamedTuple):
    """What the gradient of some rows' renormalised log-probs needs; each is [rows]."""

    targets: Tensor
    max_logit: Tensor  # of the kept tokens
    log_sum: Tensor  # likewise
    grad_logprob: Tensor

    def select(self, rows: slice) -> KeptRows:
        return KeptRows(*(values[rows] for values in self))


class SamplingMasks:
    """The softmax over the tokens that top-p and top-k kept, for the blocks of one pass over the logits.

    The logits stay as they are, because the entropy is that of all tokens. The kept ones are copied to a narrow table,
    in the order of their row's mask, so that a row's statistics depend on nothing else.
    """

    def __init__(self, entries: Entries, block: tuple[int, int], device: torch.device, soft_cap: float | None) -> None:
        self._find = entries.tile_lookup(*block, device)
        self._soft_cap = soft_cap
        places = entries.places_in_rows()
        self._places = upload(torch.from_numpy(places), device)
        self._width = (int(places.max(initial=0)) // 64 + 1) * 64  # whole vectors, whose sums ignore the padding

    def new_table(self, rows: int, like: Tensor) -> Tensor:
        """Return a table without any kept logit, in the dtype of the logits `like`."""
        return like.new_full((rows, self._width), -torch.inf)

    def collect(self, table: Tensor, logits: Tensor, row: int, column: int) -> None:
        """Copy the kept logits of the block at (row, column) to `table`, whose first row is the block's."""
        (rows, columns), numbers = self._find(row, column)
        table[rows, self._places[numbers].long()] = logits[rows, columns]

    def stats(self, table: Tensor, whole_stats: Tensor, inv_temperature: float) -> Tensor:
        """Return f[rows, 4]: the `logit_stats` of the kept tokens, given those of all tokens of this rank's shard."""
        nowhere = torch.full((len(table),), -1, device=table.device)
        stats = implementation(table).logit_stats(table, nowhere, 0, inv_temperature, soft_cap=self._soft_cap)
        stats[:, 3] = whole_stats[:, 3]  # the target's logit
        return stats

    def gradient(
        self, logits: Tensor, row: int, column: int, first_id: int, of_rows: KeptRows, inv_temperature: float
    ) -> tuple[tuple[Tensor, ...], Tensor]:
        """Return (the kept logits' index in the block at (row, column), their gradient by way of the log-probs)."""
        (rows, columns), _ = self._find(row, column)
        kept = logits[rows, columns]
        shifted = soft_capped(kept, self._soft_cap) - of_rows.max_logit[rows]
        probabilities = (shifted * inv_temperature - of_rows.log_sum[rows]).exp()
        is_target = columns + first_id == of_rows.targets[rows]
        by_scaled = of_rows.grad_logprob[rows] * (is_target.to(probabilities.dtype) - probabilities)
        return (rows, columns), by_scaled * (inv_temperature * soft_cap_slope(kept, self._soft_cap))
