"""A step's sequences as flat tensors: their Credit (selection and advantages) and the Batch to learn from.

Per-token arrays of a Batch align with the *predicted* token: entry j of a sequence describes the prediction of its
token j from the tokens before it. Entry 0 of a sequence therefore describes nothing; its mask is 0. An episode
with branches is one sequence too: `parents` says which of the earlier tokens are the context of each.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from megarl.grammar_masks import table_of
from megarl.types import Image, Metrics


@dataclass(frozen=True)
class Credit:
    """Which samples of a step the recipe learns from, and their advantages. Samples are in the order of the groups."""

    keep: Tensor  # bool[S], whether the sample is in the loss and its denominator
    advantages: Tensor  # f64[S], 0 where not kept
    rewards: Tensor | None = None  # f64[S], what the advantages were computed from, penalties included
    # For each sample f64[sampled tokens], if advantages are per token; `advantages` are then the samples' means.
    token_advantages: list[Tensor] | None = None
    metrics: Metrics = field(default_factory=dict)  # returned by the user's custom functions


class Contexts(NamedTuple):
    """One sequence in the form in which it is added to a prefix tree."""

    read: np.ndarray  # int[L], the input token ids; contexts share a prefix as far as these are equal
    parents: np.ndarray | None  # int[L], as in Batch
    trained: np.ndarray  # bool[L], whether the token is in the loss


@dataclass
class Batch:
    """Sequences to learn from, as flat CPU tensors: sequence i has the tokens cu_seqlens[i]:cu_seqlens[i+1]."""

    tokens: Tensor  # i64[T], prompt and response
    cu_seqlens: Tensor  # i64[S+1]
    mask: Tensor  # f32[T], 1 on response tokens that the policy sampled
    advantages: Tensor  # f32[T]
    prompt_index: Tensor  # i64[S], which prompt of the step each sequence answers
    prompt_lengths: Tensor  # i64[S], tokens of the prompt at the beginning of each sequence
    rollout_logprobs: Tensor | None = None  # f32[T], by the rollout engine
    weight_versions: Tensor | None = None  # i32[T], version of the weights that sampled the token; 0 on prompts
    old_logprobs: Tensor | None = None  # f32[T], by the policy in the denominator of the importance ratio
    ref_logprobs: Tensor | None = None  # f32[T], by the frozen reference
    values: Tensor | None = None  # f32[T], by the critic before this step's first update
    returns: Tensor | None = None  # f32[T], the critic's targets
    correction: Tensor | None = None  # f32[T], factor that corrects the rollout mismatch
    reward_advantages: Tensor | None = None  # f32[T], `advantages` without the term of recipe.kl_in=advantage
    held: Tensor | None = None  # f32[T], 1 on tokens under the proximal penalty; None: on all
    routes: Tensor | None = None  # i16[T, layers, experts a token], of this rank's stage, if the policy replays them
    inputs: Tensor | None = None  # i64[T], the model's input ids, if they differ from the `tokens` that it predicts
    # With sampling masks, a token's log-prob is normalised over support_ids[start:end].
    support_spans: Tensor | None = None  # i64[T, 2], start and end
    support_ids: Tensor | None = None  # i32[N], shared by all parts of a batch
    teacher_logprobs: Tensor | None = None  # f32[T, 1 + k], as in Sample; NaN in responses without a served teacher
    teacher_ids: Tensor | None = None  # i32[T, k]
    teacher_prompts: list[np.ndarray | None] | None = None  # of each sequence, as in Sample; None: no sequence has one
    has_teacher: Tensor | None = None  # f32[T], 1 on the tokens that have a KL term; None: on all
    # i64[T], each token's parent: the position in the sequence of the token that precedes it in its context, or -1 at
    # the start of a context. None: no sequence has branches, so every parent is the token before.
    parents: Tensor | None = None
    turn_rewards: Tensor | None = None  # f32[T], as in Sample
    images: list[tuple[Image, ...]] | None = None  # of each sequence, in the order of their placeholders
    grammar_index: Tensor | None = None  # i32[T], as in Sample
    grammar_masks: list[str] | None = None  # shared by all parts of a batch
    # The next three are None unless the batch has samples that recipe.group_hook has added.
    added: Tensor | None = None  # f32[T], 1 on the tokens of a sample with Sample.added
    off_policy: Tensor | None = None  # f32[T], 1 on the tokens of a sample with Sample.off_policy
    # f32[T], `rollout_logprobs` before those of off-policy samples are replaced
    behavior_logprobs: Tensor | None = None
    # With score centering, the engine's likeliest tokens at a token's position are a row of two tables, which all parts
    # of a batch share. Row 0 lists no token.
    top_rows: Tensor | None = None  # i64[T]
    top_ids: Tensor | None = None  # i32[N, k]
    top_logprobs: Tensor | None = None  # f32[N, k], by the engine; -inf where no token is listed
    old_top_logprobs: Tensor | None = None  # f32[T, k], of the same tokens, by the learner before the step

    def __len__(self) -> int:
        """Return the number of sequences."""
        return len(self.cu_seqlens) - 1

    @property
    def lengths(self) -> Tensor:
        """Return i64[S]: the number of tokens of each sequence, prompt included."""
        return self.cu_seqlens.diff()

    @property
    def sequence_of_token(self) -> Tensor:
        """Return i64[T]: the index in the batch of each token's sequence."""
        return torch.repeat_interleave(torch.arange(len(self)), self.lengths)

    @property
    def prompt_of_token(self) -> Tensor:
        """Return i64[T]: for each token, the index in the step of the prompt that its sequence answers."""
        return self.prompt_index[self.sequence_of_token]

    @property
    def response_tokens(self) -> Tensor:
        """Return i64[S]: how many tokens of each sequence are in the loss."""
        return self.of_sequences((self.mask > 0).long())

    @property
    def drawn_mask(self) -> Tensor:
        """Return f32[T]: the loss mask without the samples that recipe.group_hook has added.

        Metrics of the policy and of the engines use this mask.
        """
        return self.mask if self.added is None else self.mask * (1 - self.added)

    @property
    def has_teacher_prompt(self) -> Tensor:
        """Return bool[S]: whether recipe.teacher_prompt has given each sequence a prompt."""
        prompts = self.teacher_prompts or [None] * len(self)
        return torch.tensor([prompt is not None for prompt in prompts], dtype=torch.bool)

    @property
    def behavior(self) -> Tensor | None:
        """Return f32[T]: the log-probs by the behaviour policy, which is whatever produced each sample."""
        return self.rollout_logprobs if self.behavior_logprobs is None else self.behavior_logprobs

    @property
    def has_advantage(self) -> Tensor:
        """Return bool[S]: whether each sequence has a nonzero advantage on some token in the loss."""
        return self.of_sequences((self.mask * self.advantages != 0).long()) > 0

    @property
    def branches(self) -> Tensor:
        """Return bool[S]: whether each sequence has branches, so that it holds more than one context."""
        if self.parents is None:
            return torch.zeros(len(self), dtype=torch.bool)
        return self.of_sequences((self.parents != token_positions(self.cu_seqlens) - 1).long()) > 0

    @property
    def single_turn(self) -> Tensor:
        """Return bool[S]: whether each sequence is just its group's prompt and one fully sampled response."""
        return (self.response_tokens == self.lengths - self.prompt_lengths) & ~self.branches

    @property
    def read(self) -> Tensor:
        """Return i64[T]: the model's input token ids, which are `tokens` unless the batch has separate `inputs`."""
        return self.tokens if self.inputs is None else self.inputs

    def contexts(self, sequence: int) -> Contexts:
        """Return the input ids, token parents and loss mask of the sequence with this index, for a prefix tree."""
        span = slice(*self.cu_seqlens[sequence : sequence + 2].tolist())
        parents = None if self.parents is None else self.parents.numpy()[span]
        return Contexts(self.read.numpy()[span], parents, self.mask.numpy()[span] > 0)

    def previous(self, tokens: Tensor) -> Tensor:
        """Return for each of `tokens` the token before it in its context. Both are indices of the flat arrays."""
        if self.parents is None:
            return tokens - 1
        sequences = torch.searchsorted(self.cu_seqlens, tokens, right=True) - 1
        return self.cu_seqlens[sequences] + self.parents[tokens]

    def of_sequences(self, values: Tensor) -> Tensor:
        """Sum per-token values [T] over each sequence, and return the sums [S]."""
        return values.new_zeros(len(self)).index_add(0, self.sequence_of_token, values)

    def support(self, tokens: Tensor) -> tuple[Tensor, Tensor] | None:
        """Return the sampling masks of `tokens` (i64[K] flat indices; -1: padding), or None if the batch has none.

        The result is (positions in `tokens`, token ids), i64[N] each, with one entry for each id that a mask allows.
        """
        if self.support_spans is None or self.support_ids is None:
            return None
        positions = (tokens >= 0).nonzero().flatten()
        starts, ends = self.support_spans[tokens[positions]].unbind(1)
        sizes = ends - starts
        entries = torch.arange(int(sizes.sum())) + torch.repeat_interleave(ends - sizes.cumsum(0), sizes)
        return torch.repeat_interleave(positions, sizes), self.support_ids[entries].long()

    def allowed(self, tokens: Tensor, vocabulary: int) -> tuple[Tensor, Tensor] | None:
        """Return the grammar masks of `tokens` (i64[K] flat indices; -1: padding), or None if none of them has one.

        The result is (each token's row in the table i64[K], a table of bit masks u8[M, V / 8]). Row 0 allows all ids.
        """
        if self.grammar_index is None or not self.grammar_masks:
            return None
        index = self.grammar_index[tokens] * (tokens >= 0)
        used_numbers, rows = torch.cat([index.new_zeros(1), index]).unique(return_inverse=True)
        masks = [self.grammar_masks[number - 1] for number in used_numbers[1:].tolist()]
        if not masks:
            return None
        return rows[1:], torch.from_numpy(table_of(masks, vocabulary))

    @property
    def top_k(self) -> int:
        """Return the width of the results of `top`."""
        return 1 if self.top_ids is None else self.top_ids.size(1)

    def top(self, tokens: Tensor) -> tuple[Tensor, Tensor]:
        """Return the engine's likeliest tokens at the positions of `tokens` (i64[K] flat indices; -1: padding).

        The result is (ids i64[K, k], the engine's log-probs f32[K, k]), with -1 and -inf where no token is listed.
        """
        if self.top_rows is None or self.top_ids is None or self.top_logprobs is None:
            assert not self.drawn_mask.any(), "the samples lack the engine's top log-probs"
            return torch.full((len(tokens), 1), -1), torch.full((len(tokens), 1), -torch.inf)
        rows = rows_at(self.top_rows, tokens)
        logprobs = self.top_logprobs.index_select(0, rows)
        return torch.where(logprobs > -torch.inf, self.top_ids.index_select(0, rows), -1).long(), logprobs

    def select(self, sequences: Tensor) -> Batch:
        """Return a new batch of the sequences with these indices (i64[K]), in this order."""
        starts = self.cu_seqlens[:-1][sequences]
        lengths = self.lengths[sequences]
        cu_seqlens = torch.cat([torch.zeros(1, dtype=torch.int64), lengths.cumsum(0)])
        tokens = torch.arange(int(cu_seqlens[-1])) + torch.repeat_interleave(starts - cu_seqlens[:-1], lengths)
        return self._subset(cu_seqlens, sequences, tokens)

    def batch(self) -> Batch:
        """Return the batch itself, so that it can be used like Samples."""
        return self

    def between(self, first: int, last: int) -> Batch:
        """Return the batch of the sequences first <= i < last. Its tensors are views of this batch's."""
        start, end = self.cu_seqlens[[first, last]].tolist()
        return self._subset(self.cu_seqlens[first : last + 1] - start, slice(first, last), slice(start, end))

    def _subset(self, cu_seqlens: Tensor, sequences: Tensor | slice, tokens: Tensor | slice) -> Batch:
        """Return a batch with these `cu_seqlens`, indexing per-sequence fields by `sequences` and the rest by `tokens`.

        The tables of SHARED_FIELDS are shared whole.
        """
        all_columns = {column.name: getattr(self, column.name) for column in fields(self)}
        columns = {name: values for name, values in all_columns.items() if values is not None}
        del columns["cu_seqlens"]
        shared = {name: columns.pop(name, None) for name in SHARED_FIELDS}
        for name in columns.keys() & {"images", "teacher_prompts"}:  # lists with an entry for each sequence
            entries = columns.pop(name)
            shared[name] = [entries[i] for i in torch.arange(len(self))[sequences].tolist()]
        indexed = {
            name: values[sequences if name in PER_SEQUENCE_FIELDS else tokens] for name, values in columns.items()
        }
        return Batch(cu_seqlens=cu_seqlens, **shared, **indexed)


PER_SEQUENCE_FIELDS = (
    "prompt_index",
    "prompt_lengths",
)  # the tensors of a Batch with one entry per sequence, not per token
SHARED_FIELDS = ("support_ids", "grammar_masks", "top_ids", "top_logprobs")  # tables into which tokens point


def build_demonstration_batch(
    pairs: Sequence[Sequence[np.ndarray]], images: Sequence[tuple[Image, ...]] | None = None
) -> Batch:
    """Build a Batch of demonstrations for supervised learning, each with advantage 1.

    A demonstration is (prompt ids, response ids), maybe followed by more of both in turn. Only responses are in the
    loss. `images` are those of each demonstration.
    """
    parts = [part for pair in pairs for part in pair]
    lengths: list[int] = []
    for first_prompt, *later_parts in pairs:
        lengths += [len(first_prompt), sum(map(len, later_parts))]
    tokens = concatenate(parts, np.int32)
    batch = build_flat_batch(
        tokens, np.array(lengths, dtype=np.int64), torch.ones(len(pairs)), torch.arange(len(pairs))
    )
    masks = [np.full(len(part), i % 2, np.float32) for pair in pairs for i, part in enumerate(pair)]
    batch.mask = torch.from_numpy(concatenate(masks, np.float32))
    batch.images = [*images] if images and any(images) else None
    return batch


def rows_at(values: Tensor, tokens: Tensor) -> Tensor:
    """Return [K, ...]: the entries of a per-token array [T, ...] at `tokens` (i64[K]), and 0 where that is -1."""
    rows = values.new_zeros(len(tokens), *values.shape[1:])
    is_real = tokens >= 0
    rows[is_real] = values[tokens[is_real]]
    return rows


def token_positions(cu_seqlens: Tensor) -> Tensor:
    """Return i64[T]: the position of each token in its sequence."""
    return torch.arange(int(cu_seqlens[-1])) - torch.repeat_interleave(cu_seqlens[:-1], cu_seqlens.diff())


def concatenate(parts: list[np.ndarray], dtype: type) -> np.ndarray:
    """Concatenate arrays into one flat array of `dtype`, without releasing the GIL.

    np.concatenate would release the GIL for each part, and then wait for rank 0's other threads.
    """
    return np.frombuffer(bytearray().join(np.ascontiguousarray(part, dtype).data for part in parts), dtype)


def build_flat_batch(tokens: np.ndarray, lengths: np.ndarray, advantages: Tensor, prompt_index: Tensor) -> Batch:
    """Build a Batch from tokens i32[T], lengths i64[2 S] (prompt, response, prompt, ...) and advantages f32[S].

    The mask is 1 on all response tokens, every token gets its sequence's advantage, and no optional field is set.
    """
    sizes = torch.from_numpy(lengths)
    cu_seqlens = torch.cat([torch.zeros(1, dtype=torch.int64), sizes.cumsum(0)[1::2]])
    return Batch(
        tokens=torch.from_numpy(tokens).long(),
        cu_seqlens=cu_seqlens,
        mask=torch.repeat_interleave(torch.tensor([0.0, 1.0]).repeat(len(prompt_index)), sizes),
        advantages=torch.repeat_interleave(advantages, cu_seqlens.diff()),
        prompt_index=prompt_index,
        prompt_lengths=sizes[::2],
    )
