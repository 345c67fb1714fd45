"""A step's samples on their way to the ranks: selected for the loss on rank 0, packed, and made into a Batch."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from megarl.batch import Batch, Contexts, Credit, build_flat_batch, concatenate, token_positions
from megarl.grammar_masks import merged
from megarl.types import IMAGE_FILES, Image, Prompt, Sample, SampleGroup


class SelectedSamples:
    """The samples of a step that are selected for the loss, in the order of their groups.

    A step is planned from them as from a Batch, and any subset of them can become a Batch.
    """

    def __init__(self, groups: list[SampleGroup], credit: Credit) -> None:
        """Take the samples that `credit.keep` selects from the groups, with their advantages, lengths and prompts."""
        entries = [(i, group.prompt, sample) for i, group in enumerate(groups) for sample in group.samples]
        self._entries = [entries[i] for i in credit.keep.nonzero().flatten().tolist()]  # (group index, prompt, sample)
        self._advantages = credit.advantages[credit.keep].float()
        self.metrics = credit.metrics
        self._token_advantages: list[np.ndarray] | None = None
        self._has_advantage = self._advantages != 0
        if credit.token_advantages is not None:
            rows = zip(credit.token_advantages, credit.keep.tolist(), strict=True)
            self._token_advantages = [values.float().numpy() for values, keep in rows if keep]
            has_advantage = [bool(values.any()) for values in self._token_advantages]
            self._has_advantage = torch.tensor(has_advantage, dtype=torch.bool)
        self.prompt_index = torch.tensor([i for i, _, _ in self._entries], dtype=torch.int64)
        prompt_ids = [_prompt_ids(prompt, sample) for _, prompt, sample in self._entries]
        self.prompt_lengths = torch.tensor([len(ids) for ids in prompt_ids], dtype=torch.int64)
        self.response_tokens = torch.tensor(
            [sample.sampled_tokens for _, _, sample in self._entries], dtype=torch.int64
        )
        response_lengths = torch.tensor([len(sample.response_ids) for _, _, sample in self._entries], dtype=torch.int64)
        self.lengths = self.prompt_lengths + response_lengths

    @property
    def has_advantage(self) -> Tensor:
        """Return bool[S]: whether each sequence has a nonzero advantage."""
        return self._has_advantage

    @property
    def branches(self) -> Tensor:
        """Return bool[S]: whether each sample records its tokens' parents, so that it may hold several contexts."""
        return torch.tensor([sample.parents is not None for _, _, sample in self._entries], dtype=torch.bool)

    @property
    def single_turn(self) -> Tensor:
        """Return bool[S]: whether each sequence is just its group's prompt and one fully sampled response."""
        is_plain = [sample.parents is None and sample.context_ids is None for _, _, sample in self._entries]
        return torch.tensor(is_plain, dtype=torch.bool) & (self.response_tokens == self.lengths - self.prompt_lengths)

    def contexts(self, sequence: int) -> Contexts:
        """Return the input ids, token parents and loss mask of the sequence with this index, for a prefix tree.

        Equal placeholders may stand for different images. So if an episode's images differ from its prompt's, their
        hash is mixed into the ids, which keeps the tree from sharing those tokens.
        """
        _, prompt, sample = self._entries[sequence]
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
        return self._entries[sequence][2]

    def prompt(self, sequence: int) -> Prompt:
        """Return the prompt of the sample with this index among the selected ones."""
        return self._entries[sequence][1]

    def select(self, sequences: Tensor) -> PackedSamples:
        """Pack the samples with these indices (i64[K]), in this order, into flat arrays that can be sent to a rank."""
        pairs = [(self.prompt(i), self.sample(i)) for i in sequences.tolist()]
        samples = [sample for _, sample in pairs]
        parts = [part for prompt, sample in pairs for part in (_prompt_ids(prompt, sample), sample.response_ids)]
        inputs = parents = turn_rewards = sampled = token_advantages = None
        if any(sample.context_ids is not None for sample in samples):
            input_parts = [part for prompt, sample in pairs for part in _input_id_parts(prompt, sample)]
            inputs = concatenate(input_parts, np.int32)
        if any(sample.parents is not None for sample in samples):
            parents = concatenate([_response_parents(prompt, sample) for prompt, sample in pairs], np.int32)
        if any(sample.turn_rewards is not None for sample in samples):
            turn_rewards = concatenate([_turn_rewards(sample) for sample in samples], np.float32)
        if any(sample.sampled is not None for sample in samples):
            sampled = concatenate([_sampled_mask(sample) for sample in samples], np.bool_)
        if self._token_advantages is not None:
            token_advantages = concatenate([self._token_advantages[i] for i in sequences.tolist()], np.float32)
        routes = [sample.routes for sample in samples]
        images = [_images(prompt, sample) for prompt, sample in pairs]
        teacher_prompts = [sample.teacher_prompt_ids for sample in samples]
        marks = torch.tensor([(sample.added, sample.off_policy) for sample in samples], dtype=torch.float32)
        return PackedSamples(
            tokens=concatenate(parts, np.int32),
            lengths=np.array([len(part) for part in parts], dtype=np.int64),
            prompt_index=self.prompt_index[sequences],
            advantages=self._advantages[sequences],
            rollout_logprobs=concatenate([sample.rollout_logprobs for sample in samples], np.float32),
            weight_versions=concatenate([sample.weight_versions for sample in samples], np.int32),
            sampled=sampled,
            routes=routes if any(rows is not None for rows in routes) else None,
            inputs=inputs,
            support=_join_sampling_masks(samples),
            teacher=_join_teacher_outputs(samples),
            teacher_prompts=teacher_prompts if any(ids is not None for ids in teacher_prompts) else None,
            parents=parents,
            turn_rewards=turn_rewards,
            images=images if any(images) else None,
            grammar=_join_grammar_masks(samples),
            token_advantages=token_advantages,
            marks=marks if marks.any() else None,
            top=_join_top_logprobs(samples),
        )


Sequences = Batch | SelectedSamples  # what rank 0 plans a step from, and sends the other ranks parts of


@dataclass(frozen=True)
class PackedSamples:
    """Samples packed for sending to a rank: the data that their Batch is built from, at a third of its size."""

    tokens: np.ndarray  # i32[T], each sample's prompt and response, end to end
    lengths: np.ndarray  # i64[2 S], the lengths of each sample's prompt and response
    prompt_index: Tensor  # i64[S]
    advantages: Tensor  # f32[S]
    rollout_logprobs: np.ndarray  # f32[sum of responses]
    weight_versions: np.ndarray  # i32[sum of responses]
    sampled: np.ndarray | None = None  # bool[sum of responses], whether the policy sampled the token; None: all
    routes: list[np.ndarray | None] | None = None  # each Sample.routes, which `scatter_routes` sends apart
    inputs: np.ndarray | None = None  # i32[T], the policy's input ids; None: `tokens`
    support: tuple[np.ndarray, np.ndarray] | None = None  # Sample.support_sizes and support_ids, joined
    teacher: tuple[np.ndarray, np.ndarray] | None = None  # Sample.teacher_logprobs and teacher_ids, joined
    teacher_prompts: list[np.ndarray | None] | None = None  # a shared array is pickled once
    parents: np.ndarray | None = None  # i32[sum of responses], as in Sample; None: no sample has branches
    turn_rewards: np.ndarray | None = None  # f32[sum of responses]
    images: list[tuple[Image, ...]] | None = None
    grammar: tuple[np.ndarray, list[str]] | None = None  # Sample.grammar_index and grammar_masks, merged
    token_advantages: np.ndarray | None = None  # f32[sum of sampled tokens]
    marks: Tensor | None = None  # f32[S, 2], Sample.added and off_policy; None: both are false for all samples
    top: tuple[np.ndarray, np.ndarray] | None = None  # Batch.top_ids and top_logprobs

    def batch(self) -> Batch:
        """Unpack the samples into a Batch, whose per-token arrays also cover the prompts. `routes` are left out."""
        batch = build_flat_batch(self.tokens, self.lengths, self.advantages, self.prompt_index)
        batch.images, batch.teacher_prompts = self.images, self.teacher_prompts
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
            linear_parents = token_positions(batch.cu_seqlens) - 1
            batch.parents = linear_parents.masked_scatter_(is_response, torch.from_numpy(self.parents).long())
        if self.turn_rewards is not None:
            batch.turn_rewards = _pad_prompts(self.turn_rewards, is_response)
        if self.sampled is not None:
            batch.mask.masked_scatter_(is_response, torch.from_numpy(self.sampled).float())
        if self.token_advantages is not None:
            batch.advantages.masked_scatter_(batch.mask > 0, torch.from_numpy(self.token_advantages))
        if self.top is not None:
            batch.top_ids, batch.top_logprobs = map(torch.from_numpy, self.top)
            has_row = batch.mask > 0 if batch.off_policy is None else (batch.mask > 0) & (batch.off_policy == 0)
            batch.top_rows = has_row.cumsum(0) * has_row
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
            assert not sample.sampled_tokens, "a sample lacks the sampling mask that others have"
            sizes.append(np.zeros(len(sample.response_ids), np.int32))
    return concatenate(sizes, np.int32), concatenate(ids, np.int32)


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
    return concatenate(indices, np.int32), masks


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


def _join_top_logprobs(samples: list[Sample]) -> tuple[np.ndarray, np.ndarray] | None:
    """Return the tables (top_ids, top_logprobs) of a Batch, or None if no sample has such lists.

    After the empty row, there is one for each sampled token. Off-policy samples have none, because no correction
    applies to them.
    """
    listing = [sample for sample in samples if sample.sampled_tokens and not sample.off_policy]
    ids = [sample.top_ids for sample in listing if sample.top_ids is not None]
    logprobs = [sample.top_logprobs for sample in listing if sample.top_logprobs is not None]
    if not ids:
        return None
    assert len(ids) == len(listing), "a sample lacks the top log-probs that others have"
    width = ids[0].shape[1]
    return (
        concatenate([np.zeros(width), *ids], np.int32).reshape(-1, width),
        concatenate([np.full(width, -np.inf), *logprobs], np.float32).reshape(-1, width),
    )


def _pad_prompts(response_values: np.ndarray, is_response: Tensor) -> Tensor:
    """Return a tensor [T] with the values, in order, on the tokens where `is_response` is true, and 0 elsewhere."""
    values = torch.from_numpy(response_values)
    return values.new_zeros(len(is_response)).masked_scatter_(is_response, values)
