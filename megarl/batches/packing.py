"""Lay a micro-batch out: packed into one row without padding, or padded, and as a prefix tree or unrolled."""

from collections.abc import Iterator
from dataclasses import dataclass, replace

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from megarl.batch import Batch, Contexts
from megarl.batches.batching import RankMinibatch
from megarl.batches.prefix_tree import PrefixTree, Segments, before, paths


@dataclass(frozen=True)
class MicroBatch:
    """Inputs and targets of one forward pass; a sequence of L tokens gives L - 1 predictions.

    Packed: one row of segments with their boundaries in cu_seqlens; padding is a segment of its own at the end. With
    `prefix`, the segments form a prefix tree. Without, each is a whole context: a sequence, or a branch of one, which
    repeats what it has in common with earlier branches. Padded: one row per context, cu_seqlens is None.
    """

    inputs: Tensor  # i64[B, S]
    targets: Tensor  # i64[B, S]
    token: Tensor  # i64[B, S], index of the predicted token in the batch's flat arrays; -1: padding, or repeated
    cu_seqlens: Tensor | None  # i32[segments + 1]
    prefix: Tensor | None = None  # i64[segments], the segment that each one continues; -1: none. None: all have none
    repeated: Tensor | None = None  # i64[B, S], `token` with the repeated ones; None: there are none

    @property
    def computed(self) -> Tensor:  # i64[B, S], the token whose prediction each place computes; -1: padding
        return self.token if self.repeated is None else self.repeated

    def part(self, tokens: Tensor) -> MicroBatch:
        """Return the micro-batch with only these tokens (i64[K]), in this order; cu_seqlens stays that of all."""
        inputs, targets, token = (values[:, tokens] for values in (self.inputs, self.targets, self.token))
        repeated = None if self.repeated is None else self.repeated[:, tokens]
        return replace(self, inputs=inputs, targets=targets, token=token, repeated=repeated)

    def of_token(self, values: Tensor) -> Tensor:
        """Lay a flat per-token array of the batch out as this micro-batch, with 0 on padding."""
        if not len(values):
            return torch.zeros(self.token.shape, dtype=values.dtype)
        return torch.where(self.token >= 0, values[self.token.clamp(min=0)], torch.zeros((), dtype=values.dtype))


def segment_positions(cu_seqlens: Tensor, prefix: Tensor | None) -> Tensor:
    """Return i64[S]: the position of each token in its context, counting the segments that lead to its own."""
    lengths = cu_seqlens.diff()
    first = cu_seqlens[:-1] if prefix is None else cu_seqlens[:-1] - before(lengths, prefix)
    return torch.arange(int(cu_seqlens[-1]), device=cu_seqlens.device) - torch.repeat_interleave(first, lengths)


def context_parts(cu_seqlens: Tensor, ranks: int, is_tree: bool = False) -> Tensor:
    """Return i64[ranks, S / ranks]: the tokens of each context-parallel rank, for segments of 2 * ranks * k tokens.

    Each rank has a piece of a segment's front and one as far from its end: causal attention costs every rank the same.
    A prefix tree is divided as one segment, since the ranks share its attention by heads.
    """
    cu_seqlens = cu_seqlens[[0, -1]] if is_tree else cu_seqlens
    lengths = cu_seqlens.long().diff()
    place = segment_positions(cu_seqlens.long(), None) // torch.repeat_interleave(lengths // (2 * ranks), lengths)
    return torch.minimum(place, 2 * ranks - 1 - place).argsort(stable=True).view(ranks, -1)


def lay_out(
    minibatch: RankMinibatch, packing: bool, multiple: int = 1, pad_each: bool = False, turns: int = 1
) -> Iterator[MicroBatch]:
    """Yield the mini-batch's micro-batches, then empty ones until their number is a multiple of `turns`.

    There is at least one, so that every rank joins every collective. Rows are padded to a length divisible by
    `multiple`; with `pad_each`, every packed context is too, unless prefixes are shared.
    """
    cuts = minibatch.micro_batches or [[]]
    for sequences in cuts + [[]] * (-len(cuts) % turns):
        yield _micro_batch(minibatch, sequences, packing, multiple, pad_each)


def _micro_batch(
    minibatch: RankMinibatch, sequences: list[int], packing: bool, multiple: int, pad_each: bool
) -> MicroBatch:
    if not sequences:
        return _nothing(packing, multiple)
    batch, share_prompts, tree = minibatch.batch, minibatch.share_prompts, tree_of(minibatch, sequences)
    if share_prompts:
        slots, counts, prefix = torch.arange(len(tree.token)), tree.cu_seqlens.diff(), tree.prefix
    else:
        slots, counts, prefix = paths(tree.cu_seqlens, tree.prefix, tree.leaves), tree.rows, None
    widths = -(-counts // multiple) * multiple if pad_each and not share_prompts else counts
    if not packing:
        widths = torch.full_like(widths, -(-int(widths.max()) // multiple) * multiple)
    elif padding := -int(widths.sum()) % multiple:  # a segment of its own
        widths, counts = F.pad(widths, (0, 1), value=padding), F.pad(counts, (0, 1))
        prefix = None if prefix is None else F.pad(prefix, (0, 1), value=-1)
    ends = F.pad(widths.cumsum(0), (1, 0))
    real = (segment_positions(ends, None) < counts.repeat_interleave(widths)).view(1 if packing else len(widths), -1)
    token = torch.full(real.shape, -1).masked_scatter_(real, tree.token[slots])
    inputs, targets = _gather(batch, token)
    micro = MicroBatch(inputs, targets, token, ends.int() if packing else None, prefix)
    if len(slots) == len(tree.token):
        return micro
    places = torch.arange(len(slots))
    is_first = (
        places == torch.zeros_like(tree.token).scatter_reduce(0, slots, places, "amin", include_self=False)[slots]
    )
    return replace(micro, token=torch.where(real.masked_scatter(real, is_first), token, -1), repeated=token)


def _gather(batch: Batch, token: Tensor) -> tuple[Tensor, Tensor]:
    """Return what the model reads and predicts, i64[B, S] each, for the predictions of these tokens; -1: padding."""
    real = token >= 0
    read, predicted = batch.previous(token[real]), token[real]
    blank = torch.zeros_like(token)
    return blank.masked_scatter(real, batch.read[read]), blank.masked_scatter(real, batch.tokens[predicted])


def tree_of(minibatch: RankMinibatch, sequences: list[int]) -> Segments:
    """Return the slots of one of a mini-batch's micro-batches. The policy, the critic and the FLOP count share them."""
    if (key := tuple(sequences)) not in minibatch.trees:
        minibatch.trees[key] = segments_of(minibatch.batch, sequences, minibatch.share_prompts)
    return minibatch.trees[key]


def segments_of(batch: Batch, sequences: list[int], share: bool) -> Segments:
    """Return the slots of a micro-batch's sequences; with `share`, common prefixes have them once.

    Episodes share whatever they have in common. Among single turns, only neighbours that answer the same prompt do.
    """
    tree, contexts = PrefixTree(share), [batch.contexts(i) for i in sequences]
    starts, prompts = batch.cu_seqlens[sequences].tolist(), batch.prompt_index[sequences].tolist()
    by_prompt = share and all(map(_is_single_turn, contexts, batch.prompt_lengths[sequences].tolist(), strict=True))
    for i, (sequence, start) in enumerate(zip(contexts, starts, strict=True)):
        if by_prompt and i and prompts[i] != prompts[i - 1]:
            tree.forget()
        tree.add(sequence, start)
    return tree.segments()


def _is_single_turn(sequence: Contexts, prompt: int) -> bool:
    is_linear = sequence.parents is None or np.array_equal(sequence.parents, np.arange(len(sequence.read)) - 1)
    return is_linear and bool(sequence.trained[prompt:].all())


def _nothing(packing: bool, multiple: int) -> MicroBatch:
    """Return a micro-batch of minimal padding: a rank without sequences still runs its share of the schedule."""
    zero = torch.zeros(1, multiple, dtype=torch.int64)
    cu_seqlens = torch.tensor([0, multiple], dtype=torch.int32) if packing else None
    return MicroBatch(inputs=zero, targets=zero, token=zero - 1, cu_seqlens=cu_seqlens)
