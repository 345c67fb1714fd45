"""Which earlier tokens each of a rank's tokens follows, in any layout: packed, as a tree, or padded."""

from dataclasses import dataclass
from functools import cached_property

import torch
from megatron.core.parallel_state import get_context_parallel_group
from megatron.core.tensor_parallel.mappings import gather_from_sequence_parallel_region
from torch import Tensor

from megarl.batches.packing import context_parts, segment_positions
from megarl.batches.prefix_tree import before, paths


@dataclass(frozen=True)
class Contexts:
    """All tensors are on the host. L: the tokens of this context-parallel rank, as in its hidden states [S, B] when
    they are flattened. A *row* is a token's place among those of all such ranks, as `of_all_ranks` joins them."""

    rows: Tensor  # i64[K], of one context after the other, each from its first token on
    starts: Tensor  # i64[L], where each token's context begins in `rows`
    positions: Tensor  # i64[L], of each token in its context
    slots: Tensor  # i64[all ranks' L], each row's index in the flattened inputs [B, S] of the whole micro-batch
    longest: int  # tokens of a context, on any rank

    @classmethod
    def packed(cls, ends: Tensor, prefix: Tensor | None) -> Contexts:
        """`ends` and `prefix` are as in PackedSequences."""
        lengths, group = ends.diff(), get_context_parallel_group()
        parents = torch.full_like(lengths, -1) if prefix is None else prefix
        sizes = lengths + before(lengths, parents)
        starts = (sizes.cumsum(0) - sizes).repeat_interleave(lengths)
        parts = torch.arange(int(ends[-1]))[None]
        if group.size() > 1:
            parts = context_parts(ends, group.size(), is_tree=prefix is not None)
        rows = parts.flatten().argsort()[paths(ends, parents, torch.arange(len(lengths)))]
        local = parts[group.rank()]
        return cls(rows, starts[local], segment_positions(ends, prefix)[local], parts.flatten(), int(sizes.max()))

    @classmethod
    def padded(cls, length: int, sequences: int) -> Contexts:
        rows = torch.arange(length * sequences).view(length, sequences).T.flatten()
        starts = torch.arange(sequences).repeat(length) * length
        return cls(rows, starts, torch.arange(length).repeat_interleave(sequences), rows.argsort(), length)

    def earlier(self, distances: Tensor) -> Tensor:
        """Return i64[L, distances]: the rows of the tokens that lie so far before each token; -1 where none does."""
        positions = self.positions[:, None] - distances
        return torch.where(positions >= 0, self.rows[self.starts[:, None] + positions.clamp(min=0)], -1)

    @cached_property
    def by_context(self) -> list[tuple[int, Tensor]]:
        """(start, the indices among L of the tokens that have it), for each start; the positions ascend."""
        order = (self.starts + self.positions).argsort()
        starts, counts = self.starts[order].unique_consecutive(return_counts=True)
        return [*zip(starts.tolist(), order.split(counts.tolist()), strict=True)]


def of_all_ranks(x: Tensor) -> Tensor:
    """[L, ...] -> [all ranks' L, ...]. Each rank gets the sum of all ranks' gradients for its own part."""
    return gather_from_sequence_parallel_region(x.contiguous(), group=get_context_parallel_group())
