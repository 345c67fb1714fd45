"""A step's sequences as flat tensors: their Credit (selection and advantages) and the Batch to learn from.

Per-token arrays of a Batch align with the *predicted* token: entry j of a sequence describes the prediction of its
token j from the tokens before it. Entry 0 of a sequence therefore describes nothing; its mask is 0. An episode
with branches is one sequence too: `parents` says which of the earlier tokens are the context of each.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from megarl.grammar_masks import merged, table_of
from megarl.types import IMAGE_FILES, Image, Metrics, Prompt, Sample, SampleGroup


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
    held: Tensor | None = None  # f32[T], 1 on tokens under the proximal penalty; None: on all
    routes: Tensor | None = None  # i16[T, layers, experts a token], of this rank's stage, if the policy replays them
    inputs: Tensor | None = None  # i64[T], the model's input ids, if they differ from the `tokens` that it predicts
    # With sampling masks, a token's log-prob is normalised over support_ids[start:end].
    support_spans: Tensor | None = None  # i64[T, 2], start and end
    support_ids: Tensor | None = None  # i32[N], shared by all parts of a batch
    teacher_logprobs: Tensor | None = None  # f32[T, 1 + k], as in Sample; NaN in responses without a served teacher
    teacher_ids: Tensor | None = None  # i32[T, k]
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
    def behavior(self) -> Tensor | None:
        """Return f32[T]: the log-probs by the behaviour policy, which is whatever produced each sample."""
        return self.rollout_logprobs if self.behavior_logprobs is None else self.behavior_logprobs

    @property
    def teaches(self) -> Tensor:
        """Return bool[S]: whether each sequence has a nonzero advantage on some token in the loss."""
        return self.of_sequences((self.mask * self.advantages != 0).long()) > 0

    @property
    def branches(self) -> Tensor:
        """Return bool[S]: whether each sequence has branches, so that it holds more than one context."""
        if self.parents is None:
            return torch.zeros(len(self), dtype=torch.bool)
        return self.of_sequences((self.parents != _token_positions(self.cu_seqlens) - 1).long()) > 0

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

        The tables `support_ids` and `grammar_masks` are shared whole.
        """
        all_columns = {column.name: getattr(self, column.name) for column in fields(self)}
        columns = {name: values for name, values in all_columns.items() if values is not None}
        del columns["cu_seqlens"]
        shared = {name: columns.pop(name, None) for name in ("support_ids", "grammar_masks")}
        images = columns.pop("images", None)
        if images:
            images = [images[i] for i in torch.arange(len(self))[sequences].tolist()]
        indexed = {name: values[sequences if name in OF_SEQUENCE else tokens] for name, values in columns.items()}
        return Batch(cu_seqlens=cu_seqlens, images=images, **shared, **indexed)


OF_SEQUENCE = ("prompt_index", "prompt_lengths")  # the tensors of a Batch with one entry per sequence, not per token


class Kept:
    """The samples of a step that are selected for the loss, in the order of their groups.

    A step is planned from them as from a Batch, and any subset of them can become a Batch.
    """

    def __init__(self, groups: list[SampleGroup], credit: Credit) -> None:
        """Take the samples that `credit.keep` selects from the groups, with their advantages, lengths and prompts."""
        entries = [(i, group.prompt, sample) for i, group in enumerate(groups) for sample in group.samples]
        self._kept = [entries[i] for i in credit.keep.nonzero().flatten().tolist()]  # (group index, prompt, sample)
        self._advantages = credit.advantages[credit.keep].float()
        self.metrics = credit.metrics
        self._token_advantages: list[np.ndarray] | None = None
        self._has_advantage = self._advantages != 0
        if credit.token_advantages is not None:
            rows = zip(credit.token_advantages, credit.keep.tolist(), strict=True)
            self._token_advantages = [values.float().numpy() for values, keep in rows if keep]
            has_advantage = [bool(values.any()) for values in self._token_advantages]
            self._has_advantage = torch.tensor(has_advantage, dtype=torch.bool)
        self.prompt_index = torch.tensor([i for i, _, _ in self._kept], dtype=torch.int64)
        prompt_ids = [_prompt_ids(prompt, sample) for _, prompt, sample in self._kept]
        self.prompt_lengths = torch.tensor([len(ids) for ids in prompt_ids], dtype=torch.int64)
        self.response_tokens = torch.tensor([sample.own_tokens for _, _, sample in self._kept], dtype=torch.int64)
        response_lengths = torch.tensor([len(sample.response_ids) for _, _, sample in self._kept], dtype=torch.int64)
        self.lengths = self.prompt_lengths + response_lengths

    @property
    def teaches(self) -> Tensor:
        """Return bool[S]: whether each sequence has a nonzero advantage."""
        return self._has_advantage

    @property
    def branches(self) -> Tensor:
        """Return bool[S]: whether each sample records its tokens' parents, so that it may hold several contexts."""
        return torch.tensor([sample.parents is not None for _, _, sample in self._kept], dtype=torch.bool)

    @property
    def single_turn(self) -> Tensor:
        """Return bool[S]: whether each sequence is just its group's prompt and one fully sampled response."""
        is_plain = [sample.parents is None and sample.context_ids is None for _, _, sample in self._kept]
        return torch.tensor(is_plain, dtype=torch.bool) & (self.response_tokens == self.lengths - self.prompt_lengths)

    def contexts(self, sequence: int) -> Contexts:
        """Return the input ids, token parents and loss mask of the sequence with this index, for a prefix tree.

        Equal placeholders may stand for different images. So if an episode's images differ from its prompt's, their
        hash is mixed into the ids, which keeps the tree from sharing those tokens.
        """
        _, prompt, sample = self._kept[sequence]
        prompt_length = len(_prompt_ids(prompt, sample))
        parents = None
        if sample.parents is not None:
            parents = np.concatenate([np.arange(-1, prompt_length - 1), sample.parents])
        trained = np.concatenate([np.zeros(prompt_length, bool), _sampled_mask(sample)])
        input_ids = np.concatenate(_input_id_parts(prompt, sample))
        images = _images(prompt, sample)
        if images != prompt.images:
            input_ids = input_ids.astype(np.int64)
            start = prompt_length if _begins_with_prompt_images(prompt, sample) else 0
            # The salt includes the position, so that the branches of one episode differ too.
            salt = (hash(images) % 2**31 + np.arange(start, len(input_ids))) % 2**31
            input_ids[start:] += salt << 32
        return Contexts(input_ids, parents, trained)

    def sample(self, sequence: int) -> Sample:
        """Return the sample with this index among the selected ones."""
        return self._kept[sequence][2]

    def prompt(self, sequence: int) -> Prompt:
        """Return the prompt of the sample with this index among the selected ones."""
        return self._kept[sequence][1]

    def select(self, sequences: Tensor) -> Samples:
        """Pack the samples with these indices (i64[K]), in this order, into flat arrays that can be sent to a rank."""
        pairs = [(self.prompt(i), self.sample(i)) for i in sequences.tolist()]
        samples = [sample for _, sample in pairs]
        parts = [part for prompt, sample in pairs for part in (_prompt_ids(prompt, sample), sample.response_ids)]
        inputs = parents = turn_rewards = sampled = token_advantages = None
        if any(sample.context_ids is not None for sample in samples):
            input_parts = [part for prompt, sample in pairs for part in _input_id_parts(prompt, sample)]
            inputs = _concatenate(input_parts, np.int32)
        if any(sample.parents is not None for sample in samples):
            parents = _concatenate([_response_parents(prompt, sample) for prompt, sample in pairs], np.int32)
        if any(sample.turn_rewards is not None for sample in samples):
            turn_rewards = _concatenate([_turn_rewards(sample) for sample in samples], np.float32)
        if any(sample.sampled is not None for sample in samples):
            sampled = _concatenate([_sampled_mask(sample) for sample in samples], np.bool_)
        if self._token_advantages is not None:
            token_advantages = _concatenate([self._token_advantages[i] for i in sequences.tolist()], np.float32)
        routes = [sample.routes for sample in samples]
        images = [_images(prompt, sample) for prompt, sample in pairs]
        marks = torch.tensor([(sample.added, sample.off_policy) for sample in samples], dtype=torch.float32)
        return Samples(
            tokens=_concatenate(parts, np.int32),
            lengths=np.array([len(part) for part in parts], dtype=np.int64),
            prompt_index=self.prompt_index[sequences],
            advantages=self._advantages[sequences],
            rollout_logprobs=_concatenate([sample.rollout_logprobs for sample in samples], np.float32),
            weight_versions=_concatenate([sample.weight_versions for sample in samples], np.int32),
            sampled=sampled,
            routes=routes if any(rows is not None for rows in routes) else None,
            inputs=inputs,
            support=_join_sampling_masks(samples),
            teacher=_join_teacher_outputs(samples),
            parents=parents,
            turn_rewards=turn_rewards,
            images=images if any(images) else None,
            grammar=_join_grammar_masks(samples),
            token_advantages=token_advantages,
            marks=marks if marks.any() else None,
        )


Sequences = Batch | Kept  # what rank 0 plans a step from, and sends the other ranks parts of


@dataclass(frozen=True)
class Samples:
    """Samples packed for sending to a rank: the data that their Batch is built from, at a third of its size."""

    tokens: np.ndarray  # i32[T], each sample's prompt and response, end to end
    lengths: np.ndarray  # i64[2 S], the lengths of each sample's prompt and response
    prompt_index: Tensor  # i64[S]
    advantages: Tensor  # f32[S]
    rollout_logprobs: np.ndarray  # f32[sum of responses]
    weight_versions: np.ndarray  # i32[sum of responses]
    sampled: np.ndarray | None = None  # bool[sum of responses], whether the policy sampled the token; None: all
    routes: list[np.ndarray | None] | None = None  # each Sample.routes; a rank adds its stage's layers to the Batch
    inputs: np.ndarray | None = None  # i32[T], the policy's input ids; None: `tokens`
    support: tuple[np.ndarray, np.ndarray] | None = None  # Sample.support_sizes and support_ids, joined
    teacher: tuple[np.ndarray, np.ndarray] | None = None  # Sample.teacher_logprobs and teacher_ids, joined
    parents: np.ndarray | None = None  # i32[sum of responses], as in Sample; None: no sample has branches
    turn_rewards: np.ndarray | None = None  # f32[sum of responses]
    images: list[tuple[Image, ...]] | None = None
    grammar: tuple[np.ndarray, list[str]] | None = None  # Sample.grammar_index and grammar_masks, merged
    token_advantages: np.ndarray | None = None  # f32[sum of sampled tokens]
    marks: Tensor | None = None  # f32[S, 2], Sample.added and off_policy; None: both are false for all samples

    def batch(self) -> Batch:
        """Unpack the samples into a Batch, whose per-token arrays also cover the prompts. `routes` are left out."""
        batch = _build_batch(self.tokens, self.lengths, self.advantages, self.prompt_index)
        batch.images = self.images
        batch.inputs = None if self.inputs is None else torch.from_numpy(self.inputs).long()
        is_response = batch.mask > 0
        batch.rollout_logprobs = _pad_prompts(self.rollout_logprobs, is_response)
        batch.weight_versions = _pad_prompts(self.weight_versions, is_response)
        if self.marks is not None:
            batch.added, batch.off_policy = self.marks.T[:, batch.sequence_of_token]
            batch.behavior_logprobs = batch.rollout_logprobs
        if self.support is not None:
            support_sizes, support_ids = self.support
            sizes = _pad_prompts(support_sizes, is_response).long()
            ends = sizes.cumsum(0)
            batch.support_spans = torch.stack([ends - sizes, ends], dim=1)
            batch.support_ids = torch.from_numpy(support_ids)
        if self.grammar is not None:
            grammar_index, batch.grammar_masks = self.grammar
            batch.grammar_index = _pad_prompts(grammar_index, is_response)
        if self.teacher is not None:
            batch.teacher_logprobs, batch.teacher_ids = (
                values.new_zeros(len(is_response), values.size(1)).index_put_((is_response,), values)
                for values in map(torch.from_numpy, self.teacher)
            )
        if self.parents is not None:
            linear_parents = _token_positions(batch.cu_seqlens) - 1
            batch.parents = linear_parents.masked_scatter_(is_response, torch.from_numpy(self.parents).long())
        if self.turn_rewards is not None:
            batch.turn_rewards = _pad_prompts(self.turn_rewards, is_response)
        if self.sampled is not None:
            batch.mask.masked_scatter_(is_response, torch.from_numpy(self.sampled).float())
        if self.token_advantages is not None:
            batch.advantages.masked_scatter_(batch.mask > 0, torch.from_numpy(self.token_advantages))
        return batch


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
    tokens = _concatenate(parts, np.int32)
    batch = _build_batch(tokens, np.array(lengths, dtype=np.int64), torch.ones(len(pairs)), torch.arange(len(pairs)))
    masks = [np.full(len(part), i % 2, np.float32) for pair in pairs for i, part in enumerate(pair)]
    batch.mask = torch.from_numpy(_concatenate(masks, np.float32))
    batch.images = [*images] if images and any(images) else None
    return batch


def _prompt_ids(prompt: Prompt, sample: Sample) -> np.ndarray:
    """Return the token ids before the response: from the sample's `context_ids` if it has them, else the prompt's."""
    return prompt.token_ids if sample.context_ids is None else sample.context_ids[: -len(sample.response_ids)]


def _input_id_parts(prompt: Prompt, sample: Sample) -> list[np.ndarray]:
    """Return arrays that together are the policy's input: the sample's `context_ids`, or else prompt and response."""
    return [prompt.token_ids, sample.response_ids] if sample.context_ids is None else [sample.context_ids]


def _images(prompt: Prompt, sample: Sample) -> tuple[Image, ...]:
    """Return the images of a sequence: the sample's if its episode recorded them, else the prompt's."""
    return prompt.images if sample.images is None else sample.images


def _begins_with_prompt_images(prompt: Prompt, sample: Sample) -> bool:
    """Return whether every conversation of an episode has the prompt's images, and no others, before its first turn."""
    turns = (sample.episode or {}).get("turns", ())
    openings = [turn["given"] for turn in turns if turn["after"] is None and turn["given"]]
    for messages in openings:
        images = tuple(Image(**file) for message in messages for file in message.get(IMAGE_FILES, ()))
        if images != prompt.images:
            return False
    return True


def _sampled_mask(sample: Sample) -> np.ndarray:
    """Return bool[R]: whether each response token was sampled by the policy, and not added by an environment."""
    return np.ones(len(sample.response_ids), bool) if sample.sampled is None else sample.sampled


def _turn_rewards(sample: Sample) -> np.ndarray:
    """Return f32[R]: the sample's turn rewards, laid out by response token, or zeros if it has none."""
    return np.zeros(len(sample.response_ids), np.float32) if sample.turn_rewards is None else sample.turn_rewards


def _response_parents(prompt: Prompt, sample: Sample) -> np.ndarray:
    """Return int[R]: for each response token, the position in the sequence of the token before it in its context."""
    if sample.parents is not None:
        return sample.parents
    return np.arange(len(sample.response_ids)) + len(_prompt_ids(prompt, sample)) - 1


def _token_positions(cu_seqlens: Tensor) -> Tensor:
    """Return i64[T]: the position of each token in its sequence."""
    return torch.arange(int(cu_seqlens[-1])) - torch.repeat_interleave(cu_seqlens[:-1], cu_seqlens.diff())


def _join_sampling_masks(samples: list[Sample]) -> tuple[np.ndarray, np.ndarray] | None:
    """Return the samples' (support_sizes, support_ids), each concatenated, or None if no sample has a sampling mask.

    Only a sample without sampled tokens may lack the mask that others have. Its sizes are 0.
    """
    if not any(sample.support_ids is not None for sample in samples):
        return None
    sizes: list[np.ndarray] = []
    ids: list[np.ndarray] = []
    for sample in samples:
        if sample.support_sizes is not None and sample.support_ids is not None:
            sizes.append(sample.support_sizes)
            ids.append(sample.support_ids)
        else:
            assert not sample.own_tokens, "a sample lacks the sampling mask that others have"
            sizes.append(np.zeros(len(sample.response_ids), np.int32))
    return _concatenate(sizes, np.int32), _concatenate(ids, np.int32)


def _join_grammar_masks(samples: list[Sample]) -> tuple[np.ndarray, list[str]] | None:
    """Merge the samples' grammar masks, or return None if no sample has any.

    The result is (the mask number of every response token, the distinct masks). Numbers count from 1; 0 is no mask.
    """
    if not any(sample.grammar_masks for sample in samples):
        return None
    parts: list[tuple[np.ndarray, Sequence[str]]] = []
    for sample in samples:
        index = np.zeros(len(sample.response_ids), np.int32) if sample.grammar_index is None else sample.grammar_index
        parts.append((index, sample.grammar_masks or ()))
    indices, masks = merged(parts)
    return _concatenate(indices, np.int32), masks


def _join_teacher_outputs(samples: list[Sample]) -> tuple[np.ndarray, np.ndarray] | None:
    """Return the samples' (teacher_logprobs, teacher_ids), each concatenated, or None if none has a served teacher.

    A sample without a teacher gets NaN log-probs and the id 0.
    """
    top_k = next((sample.teacher_ids.shape[1] for sample in samples if sample.teacher_ids is not None), None)
    if top_k is None:
        return None
    logprobs, ids = [], []
    for sample in samples:
        length = len(sample.response_ids)
        has_teacher = sample.teacher_ids is not None
        logprobs.append(sample.teacher_logprobs if has_teacher else np.full((length, 1 + top_k), np.nan, np.float32))
        ids.append(sample.teacher_ids if has_teacher else np.zeros((length, top_k), np.int32))
    return np.concatenate(logprobs), np.concatenate(ids)  # type: ignore[arg-type]


def _concatenate(parts: list[np.ndarray], dtype: type) -> np.ndarray:
    """Concatenate arrays into one flat array of `dtype`, without releasing the GIL.

    np.concatenate would release the GIL for each part, and then wait for rank 0's other threads.
    """
    return np.frombuffer(bytearray().join(np.ascontiguousarray(part, dtype).data for part in parts), dtype)


def _pad_prompts(response_values: np.ndarray, is_response: Tensor) -> Tensor:
    """Return a tensor [T] with the values, in order, on the tokens where `is_response` is true, and 0 elsewhere."""
    values = torch.from_numpy(response_values)
    return values.new_zeros(len(is_response)).masked_scatter_(is_response, values)


def _build_batch(tokens: np.ndarray, lengths: np.ndarray, advantages: Tensor, prompt_index: Tensor) -> Batch:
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
