"""A packed micro-batch as attention sees it. Indices are derived on the host, so no layer waits for the device."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property

import torch
from megatron.core.packed_seq_params import PackedSeqParams
from megatron.core.parallel_state import get_context_parallel_group
from torch import Tensor

from megarl.data.packing import context_parts, segment_positions
from megarl.data.prefix_tree import before, paths
from megarl.ops.transfer import upload


@dataclass
class PackedSequences(PackedSeqParams):
    """Segment boundaries of a packed micro-batch; what every layer derives from them is computed once."""

    ends: Tensor = field(kw_only=True)  # i64[segments + 1], cu_seqlens on the host
    prefix: Tensor | None = None  # i64[segments] on the host, as in MicroBatch
    routes: Tensor | None = None  # i64[layers, T, experts a token], the experts to choose; -1: the router's own choice
    chosen: dict[int, Tensor] = field(default_factory=dict)  # layer of the stage -> i64[T, experts a token]
    # i64[N], where this rank's hidden states are of images; [N, 1 + DeepStack layers, H], the embeddings for there
    images: tuple[Tensor, Tensor] | None = None
    mrope: Tensor | None = None  # i64[T, D/2], each token's position for each rotary frequency; None: `positions`

    @classmethod
    def of(cls, cu_seqlens: Tensor, prefix: Tensor | None, device: torch.device) -> PackedSequences:
        """Build it on `device` from CPU tensors: cu_seqlens i32[segments + 1], and prefix as in MicroBatch."""
        on_device, lengths = upload(cu_seqlens, device), cu_seqlens.diff()
        return cls(
            qkv_format="thd",
            cu_seqlens_q=on_device,
            cu_seqlens_kv=on_device,
            max_seqlen_q=int(lengths.max()),
            max_seqlen_kv=int((lengths if prefix is None else lengths + before(lengths, prefix)).max()),
            ends=cu_seqlens.long(),
            prefix=prefix,
        )

    def _upload(self, tensor: Tensor) -> Tensor:
        return upload(tensor, self.cu_seqlens_q.device)

    @cached_property
    def positions(self) -> Tensor:
        """i64[T]: each token's position in its context."""
        return self._upload(segment_positions(self.ends, self.prefix))

    @cached_property
    def dealt(self) -> Tensor:
        """i64[T]: the indices of each context-parallel rank's tokens, one rank after the other."""
        return self._upload(context_parts(self.ends, get_context_parallel_group().size()).flatten())

    @cached_property
    def gathered(self) -> Tensor:
        """i64[T]: the position of each token in `dealt`."""
        return self.dealt.argsort()

    @cached_property
    def _paths(self) -> tuple[Tensor, Tensor]:
        """`keys` on the host."""
        assert self.prefix is not None
        lengths = self.ends.diff()
        ends = torch.nn.functional.pad((lengths + before(lengths, self.prefix)).cumsum(0), (1, 0))
        return paths(self.ends, self.prefix, torch.arange(len(lengths))), ends

    @cached_property
    def keys(self) -> tuple[Tensor, Tensor]:
        """In a prefix tree: i64[K], each segment's prefix and then its own tokens; i32[segments + 1], their ends."""
        tokens, ends = self._paths
        return self._upload(tokens), self._upload(ends.int())

    @cached_property
    def rectangles(self) -> list[Rectangle]:
        """All segments, in rectangles of similar length (and prefix length), each of them less than half padding."""
        starts, lengths = self.ends[:-1], self.ends.diff()
        prefix = torch.full_like(lengths, -1) if self.prefix is None else self.prefix
        behind = before(lengths, prefix)
        size_class = torch.stack([(x.clamp(min=1) + (x > 0)).log2().floor() for x in (lengths, behind)])
        result = []
        for value in size_class.unique(dim=1).unbind(1):
            rows = (size_class == value[:, None]).all(0).nonzero().squeeze(-1)
            columns = torch.arange(int(lengths[rows].max()))
            valid = columns < lengths[rows, None]
            query = key = self._upload((starts[rows, None] + columns) * valid)
            mask = None
            if behind[rows].any():
                ahead = torch.arange(int(behind[rows].max()))
                seen = ahead < behind[rows, None]
                tokens, ends = self._paths
                key = torch.cat([self._upload(tokens[(ends[rows, None] + ahead) * seen]), query], 1)
                causal = torch.ones(len(columns), len(columns), dtype=torch.bool, device=query.device).tril()
                shape = (len(rows), len(columns), -1)
                mask = torch.cat([self._upload(seen)[:, None].expand(shape), causal.expand(shape)], 2).unsqueeze(1)
            result.append(Rectangle(query, self._upload(valid.flatten().nonzero().squeeze(-1)), key, mask))
        return result

    @cached_property
    def order(self) -> Tensor:
        """i64[T]: the position of each token among the valid tokens of all rectangles."""
        return torch.cat([rectangle.query.flatten()[rectangle.places] for rectangle in self.rectangles]).argsort()


@dataclass(frozen=True)
class Rectangle:
    """Segments that one attention call computes, one per row, as padded indices of tokens."""

    query: Tensor  # i64[B, S]
    places: Tensor  # i64[tokens], where the segments' tokens are among the B x S
    key: Tensor  # i64[B, K], the prefix, then the segment itself
    mask: Tensor | None  # bool[B, 1, S, K], the keys that a query sees; None: causal
