"""Lay a micro-batch out: packed into one row without padding, or padded, with a shared prompt held once."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

import torch
import torch.nn.functional as F
from torch import Tensor

from megarl.batch import Batch
from megarl.data.batching import Share


@dataclass(frozen=True)
class MicroBatch:
    """Inputs and targets of one forward pass; a sequence of L tokens gives L - 1 predictions.

    Packed: one row of segments with their boundaries in cu_seqlens; padding is a segment of its own at the end. A
    segment is a whole sequence, a shared prompt without its last token, or that last token and a response. In the last
    case, `prefix` is the segment of the prompt. Padded: one row per sequence, cu_seqlens is None.
    """

    inputs: Tensor  # i64[B, S]
    targets: Tensor  # i64[B, S]
    token: Tensor  # i64[B, S], index of the predicted token in the batch's flat arrays; -1: padding
    cu_seqlens: Tensor | None  # i32[segments + 1]
    prefix: Tensor | None = None  # i64[segments], the segment that each one continues; -1: none. None: all have none

    def part(self, tokens: Tensor) -> MicroBatch:
        """Return the micro-batch with only these tokens (i64[K]), in this order; cu_seqlens stays that of all."""
        inputs, targets, token = (values[:, tokens] for values in (self.inputs, self.targets, self.token))
        return replace(self, inputs=inputs, targets=targets, token=token)

    def of_token(self, values: Tensor) -> Tensor:
        """Lay a flat per-token array of the batch out as this micro-batch, with 0 on padding."""
        if not len(values):
            return torch.zeros(self.token.shape, dtype=values.dtype)
        return torch.where(self.token >= 0, values[self.token.clamp(min=0)], torch.zeros((), dtype=values.dtype))


def segment_positions(cu_seqlens: Tensor, prefix: Tensor | None) -> Tensor:
    """Return i64[S]: the position of each token in its sequence, counting the segment that its own continues."""
    lengths = cu_seqlens.diff()
    first = cu_seqlens[:-1] if prefix is None else cu_seqlens[:-1] - before(lengths, prefix)
    return torch.arange(int(cu_seqlens[-1]), device=cu_seqlens.device) - torch.repeat_interleave(first, lengths)


def before(lengths: Tensor, prefix: Tensor) -> Tensor:
    """Return i64[segments]: the number of tokens in the segment that each one continues."""
    return torch.where(prefix >= 0, lengths[prefix.clamp(min=0)], 0)


def context_parts(cu_seqlens: Tensor, ranks: int) -> Tensor:
    """Return i64[ranks, S / ranks]: the tokens of each context-parallel rank, for segments of 2 * ranks * k tokens.

    Each rank has a piece of a segment's front and one as far from its end: causal attention costs every rank the same.
    """
    lengths = cu_seqlens.long().diff()
    place = segment_positions(cu_seqlens.long(), None) // torch.repeat_interleave(lengths // (2 * ranks), lengths)
    return torch.minimum(place, 2 * ranks - 1 - place).argsort(stable=True).view(ranks, -1)


def lay_out(
    share: Share, packing: bool, multiple: int = 1, pad_each: bool = False, turns: int = 1
) -> Iterator[MicroBatch]:
    """Yield the share's micro-batches, then empty ones until their number is a multiple of `turns`.

    There is at least one, so that every rank joins every collective. Rows are padded to a length divisible by
    `multiple`; with `pad_each`, every packed sequence is too.
    """
    cuts = share.micro_batches or [[]]
    for sequences in cuts + [[]] * (-len(cuts) % turns):
        yield _micro_batch(share.batch, sequences, packing, multiple, pad_each, share.share_prompts)


def _micro_batch(
    batch: Batch, sequences: list[int], packing: bool, multiple: int, pad_each: bool, share_prompts: bool
) -> MicroBatch:
    if not sequences:
        return _nothing(packing, multiple)
    chosen = torch.tensor(sequences)
    starts, counts = batch.cu_seqlens[chosen], batch.lengths[chosen] - 1
    prefix = cu_seqlens = None
    if share_prompts:
        starts, counts, prefix = _segments(batch, chosen)
    widths = -(-counts // multiple) * multiple if pad_each else counts
    columns = torch.arange(int(widths.max()))
    source = torch.where(columns < counts[:, None], starts[:, None] + columns, -1)
    if packing:
        source = source[columns < widths[:, None]].unsqueeze(0)
        cu_seqlens = torch.cat([torch.zeros(1, dtype=torch.int64), widths.cumsum(0)]).int()
    if padding := -source.size(1) % multiple:
        source = F.pad(source, (0, padding), value=-1)
        if cu_seqlens is not None:  # padding is a segment of its own
            cu_seqlens = torch.cat([cu_seqlens, cu_seqlens[-1:] + padding])
            prefix = None if prefix is None else F.pad(prefix, (0, 1), value=-1)
    real, inputs = source >= 0, batch.tokens if batch.inputs is None else batch.inputs
    token = torch.where(real, source + 1, -1)
    return MicroBatch(
        inputs=torch.where(real, inputs[source.clamp(min=0)], 0),
        targets=torch.where(real, batch.tokens[token.clamp(min=0)], 0),
        token=token,
        cu_seqlens=cu_seqlens,
        prefix=prefix,
    )


def _segments(batch: Batch, sequences: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Return the segments of these sequences: the first token of each in the batch, its predictions, and its prefix.

    Neighbours that answer the same prompt share it; its tokens are those of the first neighbour. A prompt of one token
    isn't shared: each response begins with it.
    """
    segments: list[tuple[int, int, int]] = []
    starts, lengths = batch.cu_seqlens[sequences].tolist(), batch.lengths[sequences].tolist()
    prompts, prompt_lengths = batch.prompt_index[sequences].tolist(), batch.prompt_lengths[sequences].tolist()
    shared = -1
    for i, (start, length, prompt) in enumerate(zip(starts, lengths, prompt_lengths, strict=True)):
        if i == 0 or prompts[i] != prompts[i - 1]:
            alone = i + 1 == len(starts) or prompts[i] != prompts[i + 1]
            if alone or prompt == 1:
                shared = -1
            else:
                shared = len(segments)
                segments.append((start, prompt - 1, -1))
            first = start
        elif not torch.equal(batch.tokens[start : start + prompt], batch.tokens[first : first + prompt]):
            raise ValueError(f"sequences of prompt {prompts[i]} begin with different tokens, so they can't share them")
        behind = prompt - 1 if shared >= 0 else 0
        segments.append((start + behind, length - 1 - behind, shared))
    return tuple(torch.tensor(values, dtype=torch.int64) for values in zip(*segments, strict=True))  # type: ignore[return-value]


def _nothing(packing: bool, multiple: int) -> MicroBatch:
    """Return a micro-batch of minimal padding: a rank without sequences still runs its share of the schedule."""
    zero = torch.zeros(1, multiple, dtype=torch.int64)
    cu_seqlens = torch.tensor([0, multiple], dtype=torch.int32) if packing else None
    return MicroBatch(inputs=zero, targets=zero, token=zero - 1, cu_seqlens=cu_seqlens)
