"""A row of the weight table, and the ways in which a Megatron parameter is made of Hugging Face tensors.

Tensor parallelism cuts each of a row's Hugging Face tensors, or each section of one, into equal parts along one axis.
A rank's shard is its parts, packed into one tensor. A family with another packing subclasses `Layout`.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar, Protocol

import torch
from torch import Tensor

Shape = tuple[int, ...]


class ModelDims(Protocol):
    """What a layout reads of an `Architecture`."""

    @property
    def num_attention_heads(self) -> int: ...
    @property
    def num_query_groups(self) -> int: ...
    @property
    def head_dim(self) -> int: ...
    @property
    def vocab_size(self) -> int: ...
    def padded_vocab_size(self, tp: int, /) -> int: ...


@dataclass(frozen=True)
class AttentionShape:
    """The attention of one layer."""

    num_attention_heads: int
    num_query_groups: int
    head_dim: int
    window: int | None = None  # tokens that a query sees; None: all
    projections: str = "qkv"  # "qk": values come from the keys' projection; "q": keys and values from another layer

    @property
    def group_rows(self) -> list[int]:
        """The rows that one query group has in each projection."""
        queries = self.num_attention_heads // self.num_query_groups * self.head_dim
        return [queries, self.head_dim, self.head_dim][: len(self.projections)]

    @property
    def features(self) -> int:
        """The outputs of all projections."""
        return self.num_query_groups * sum(self.group_rows)


@dataclass(frozen=True)
class Layout:
    """A parameter that is one Hugging Face tensor, as it is."""

    axis: int | None = None  # of the Hugging Face tensors, which tensor parallelism cuts; None: replicated
    sections: tuple[int, ...] = field(default=(), kw_only=True)  # rows of the first tensor that are cut separately

    REPLICATED: ClassVar[Layout]
    COLUMN: ClassVar[Layout]  # column-parallel: output features (dim 0) are cut
    ROW: ClassVar[Layout]  # row-parallel: input features (dim 1) are cut
    VOCAB: ClassVar[Layout]
    QKV: ClassVar[Layout]
    GATE_UP: ClassVar[Layout]
    TRANSPOSED: ClassVar[Layout]
    GATE_UP_BY_TURNS: ClassVar[Layout]

    def pack(self, parts: Sequence[Tensor], arch: ModelDims) -> Tensor:
        """Return a rank's shard, from its part of each Hugging Face tensor."""
        return parts[0]

    def unpack(self, shard: Tensor, arch: ModelDims) -> list[Tensor]:
        """Undo `pack`, with views where possible."""
        return [shard]

    def split(self, tensors: Sequence[Tensor], arch: ModelDims, tp: int) -> list[Tensor]:
        """Return the shard of each of the `tp` ranks."""
        if self.axis is None:
            return [self.pack(tensors, arch)] * tp
        if self.sections:
            tensors = [_in_turns([section.chunk(tp) for section in self.sections_of(tensors[0])]), *tensors[1:]]
        return [self.pack(parts, arch) for parts in zip(*(t.chunk(tp, self.axis) for t in tensors), strict=True)]

    def join(self, shards: Sequence[Tensor], arch: ModelDims) -> list[Tensor]:
        """Undo `split`; `shards` are in rank order."""
        if self.axis is None or len(shards) == 1:
            return self.unpack(shards[0], arch)
        tensors = [torch.cat(parts, self.axis) for parts in zip(*(self.unpack(s, arch) for s in shards), strict=True)]
        if self.sections:
            tensors[0] = _in_turns([self.sections_of(part) for part in tensors[0].chunk(len(shards))])
        return tensors

    def unequal_rows(self, rank: int, size: int, arch: ModelDims) -> list[range] | None:
        """Return the rows of each tensor whose concatenation is a rank's shard; None if ranks hold equal parts."""
        return None

    def sections_of(self, first: Tensor) -> Sequence[Tensor]:
        """Return the sections of the row's first tensor, or of a rank's part of it."""
        return first.split([len(first) * rows // sum(self.sections) for rows in self.sections])

    def engine_part(self, index: int, rank: int, size: int, arch: ModelDims) -> tuple[int, int] | None:
        """Return (i, n) if a vLLM worker holds part i of n of the row's tensor `index`; None if it holds nothing.

        Only the planner asks: a run traces vLLM's loaders.
        """
        return (0, 1) if self.axis is None else (rank, size)


def _in_turns(groups: Sequence[Sequence[Tensor]]) -> Tensor:
    """Concatenate the first tensor of every group, then the second of every group, and so on."""
    return torch.cat([tensor for turn in zip(*groups, strict=True) for tensor in turn])


@dataclass(frozen=True)
class Vocabulary(Layout):
    """Rows are the vocabulary, padded to a multiple of the ranks."""

    axis: int | None = 0

    def split(self, tensors: Sequence[Tensor], arch: ModelDims, tp: int) -> list[Tensor]:
        padding = arch.padded_vocab_size(tp) - tensors[0].size(0)
        return super().split([torch.nn.functional.pad(tensors[0], (0, 0, 0, padding))], arch, tp)

    def join(self, shards: Sequence[Tensor], arch: ModelDims) -> list[Tensor]:
        return [super().join(shards, arch)[0][: arch.vocab_size]]


@dataclass(frozen=True)
class Concatenated(Layout):
    """A rank's rows of the first tensor, then its rows of the next."""

    axis: int | None = 0
    shares: tuple[int, ...] = (1, 1)  # proportional to the tensors' rows

    def pack(self, parts: Sequence[Tensor], arch: ModelDims) -> Tensor:
        return torch.cat(list(parts))

    def unpack(self, shard: Tensor, arch: ModelDims) -> list[Tensor]:
        return list(shard.split([len(shard) * share // sum(self.shares) for share in self.shares]))


@dataclass(frozen=True)
class QueryGroups(Layout):
    """Group after group: its query heads, its key, its value.

    With more ranks than groups, Megatron cuts through the groups, and all-gathers the layer's outputs.
    """

    axis: int | None = 0
    shape: AttentionShape | None = None  # None: that of the model's own fields

    def shape_in(self, arch: ModelDims) -> AttentionShape:
        return self.shape or AttentionShape(arch.num_attention_heads, arch.num_query_groups, arch.head_dim)

    def rows(self, arch: ModelDims) -> list[int]:
        """Return the rows that one group has in each tensor."""
        return self.shape_in(arch).group_rows

    def pack(self, parts: Sequence[Tensor], arch: ModelDims) -> Tensor:
        groups = [part.unflatten(0, (-1, rows)) for part, rows in zip(parts, self.rows(arch), strict=True)]
        return torch.cat(groups, dim=1).flatten(0, 1)

    def unpack(self, shard: Tensor, arch: ModelDims) -> list[Tensor]:
        rows = self.rows(arch)
        return [part.flatten(0, 1) for part in shard.unflatten(0, (-1, sum(rows))).split(rows, dim=1)]

    def split(self, tensors: Sequence[Tensor], arch: ModelDims, tp: int) -> list[Tensor]:
        return list(self.pack(tensors, arch).chunk(tp))

    def join(self, shards: Sequence[Tensor], arch: ModelDims) -> list[Tensor]:
        return self.unpack(shards[0] if len(shards) == 1 else torch.cat(list(shards)), arch)

    def unequal_rows(self, rank: int, size: int, arch: ModelDims) -> list[range] | None:
        ranks_per_group = size // self.shape_in(arch).num_query_groups
        if ranks_per_group <= 1:
            return None
        group, part = divmod(rank, ranks_per_group)
        length = sum(self.rows(arch)) // ranks_per_group
        start, held = part * length, []
        for rows in self.rows(arch):
            held.append(range(group * rows, (group + 1) * rows)[max(start, 0) : max(start + length, 0)])
            start -= rows
        return held

    def engine_part(self, index: int, rank: int, size: int, arch: ModelDims) -> tuple[int, int] | None:
        groups = self.shape_in(arch).num_query_groups
        parts = min(size, groups) if index else size  # with few KV heads, neighbours have the same one
        return rank * parts // size, parts


@dataclass(frozen=True)
class StackedQueryGroups(QueryGroups):
    """The same from one tensor, whose `sections` are all queries, all keys and all values. A rank has whole groups."""

    def pack(self, parts: Sequence[Tensor], arch: ModelDims) -> Tensor:
        return super().pack(self.sections_of(parts[0]), arch)

    def unpack(self, shard: Tensor, arch: ModelDims) -> list[Tensor]:
        return [torch.cat(super().unpack(shard, arch))]


@dataclass(frozen=True)
class Transposed(Layout):
    """A row-parallel weight that is stored with its inputs first."""

    axis: int | None = 0

    def pack(self, parts: Sequence[Tensor], arch: ModelDims) -> Tensor:
        return parts[0].t()

    def unpack(self, shard: Tensor, arch: ModelDims) -> list[Tensor]:
        return [shard.t()]


@dataclass(frozen=True)
class Interleaved(Layout):
    """Gate and up in one tensor, inputs first, whose outputs alternate between them; or the bias of such a layer."""

    axis: int | None = -1

    def pack(self, parts: Sequence[Tensor], arch: ModelDims) -> Tensor:
        outputs = parts[0].t()
        return torch.cat([outputs[::2], outputs[1::2]])

    def unpack(self, shard: Tensor, arch: ModelDims) -> list[Tensor]:
        return [torch.stack(shard.chunk(2), dim=1).flatten(0, 1).t()]


Layout.REPLICATED, Layout.COLUMN, Layout.ROW = Layout(), Layout(axis=0), Layout(axis=1)
Layout.VOCAB, Layout.QKV, Layout.GATE_UP = Vocabulary(), QueryGroups(), Concatenated()
Layout.TRANSPOSED, Layout.GATE_UP_BY_TURNS = Transposed(), Interleaved()


@dataclass(frozen=True)
class Weight:
    """One Megatron parameter; `{layer}` in the names is the global layer number, from 0."""

    megatron: str
    hf: tuple[str, ...]
    layout: Layout
    shapes: tuple[Shape, ...] = ()  # of the Hugging Face tensors

    @classmethod
    def of(cls, megatron: str, tensors: dict[str, Shape], layout: Layout = Layout.REPLICATED) -> Weight:
        return cls(megatron, tuple(tensors), layout, tuple(tensors.values()))

    def under(self, megatron: str, hf: str) -> Weight:
        """Return the row with these prefixes on its names."""
        return Weight(megatron + self.megatron, tuple(hf + name for name in self.hf), self.layout, self.shapes)

    def at(self, layer: int) -> Weight:
        hf = tuple(name.format(layer=layer) for name in self.hf)
        return replace(self, megatron=self.megatron.format(layer=layer), hf=hf)
