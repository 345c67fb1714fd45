"""The worst case of sampling, by the real engines: the log-probs and routes of its samples are true ones."""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from megarl.config.sharing import assumed_branches
from megarl.data.prompts import stable_hash
from megarl.plugins.state import States
from megarl.rollout.engines.messages import NO_STEP, Request, Response, Sampling
from megarl.rollout.group_hook import Addition, GroupHook
from megarl.rollout.journal import record_of
from megarl.rollout.sampler import Sampler
from megarl.rollout.selection import fill_reward_terms
from megarl.types import Prompt, RewardStatus, Rollout, Sample, SampleGroup


class FullestHook(GroupHook):
    """Calls the user's hook, and then has as many responses sampled for the group as recipe.max_added allows."""

    def additions(self, group: SampleGroup, step: int, states: States) -> list[Addition]:
        super().additions(group, step, states)
        unshared = group.prompt.token_ids if group.prompt.images else np.roll(group.prompt.token_ids, 1)
        return [Addition(group, replace(group.prompt, token_ids=unshared), self.max_added, off_policy=False)]


class WorstCaseSampler(Sampler):
    """Prompts are repeated up to data.max_prompt_tokens, and responses run to their limit. Neither the reward nor an
    environment sees them: they count as correct and wrong in turns, so that no recipe filters their group."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.hook = FullestHook(self.config, self._reader.tokenizer) if self.hook else None
        self.journal_bytes = Counter[int]()  # step -> what a run would write to its journal

    async def sample(
        self,
        prompts: Sequence[Prompt],
        n: int,
        sampling: Sampling,
        seed: tuple[Any, ...],
        *,
        first: int = 0,
        step: int = NO_STEP,
        on_response: Callable[[], object] = lambda: None,
        seconds: dict[str, float] | None = None,
        supplied: Sequence[Response] = (),
    ) -> list[SampleGroup]:
        longest = self.config.data.max_prompt_tokens
        groups = [SampleGroup(_lengthened(one, longest), []) for one in prompts]
        requests = [
            Request(
                token_ids,
                stable_hash(self.config.run.seed, *seed, group.prompt.id, i),
                step,
                images=group.prompt.images,
            )
            for group in groups
            for token_ids in [group.prompt.token_ids.tolist()]
            for i in range(first, first + n)
        ]
        endless = replace(sampling, stop=(), ignore_eos=True)
        responses = await self.pool.generate(requests, endless, n, lambda *_: on_response())
        if step != NO_STEP:
            self.journal_bytes[step] += len(requests) * len(record_of(requests[0].seed, responses[0]))
        texts = await asyncio.to_thread(lambda: [self._reader.read(response.token_ids) for response in responses])
        for place, (one, text) in enumerate(zip(responses, texts, strict=True)):
            index = first + place % n
            status = RewardStatus.WRONG if index % 2 else RewardStatus.CORRECT
            groups[place // n].samples.append(replace(one, finish_reason="stop").as_sample(index, text, status=status))
        fill_reward_terms(self.config, groups)
        of_tasks = {name: assumed_branches(task) for name, task in self.config.of_tasks.items()}
        for group in groups if step != NO_STEP else ():
            if branches := of_tasks[group.prompt.task]:
                group.samples[:] = [with_branches(one, longest, branches) for one in group.samples]
        for sample in (one for group in groups for one in group.samples) if self.config.recipe.kl_top_k else ():
            shape = len(sample.response_ids), self.config.recipe.kl_top_k or 0  # a teacher isn't asked either
            sample.teacher_ids = np.zeros(shape, np.int32)
            sample.teacher_logprobs = np.full((shape[0], 1 + shape[1]), -np.log(1 + shape[1]), np.float32)
        return groups

    async def teach(self, rollout: Rollout, step: int, states: States) -> None:
        """Give every sample a teacher prompt of full length. Only a template's are the same within a group."""
        assert self.teacher_prompts
        for group in rollout.groups:
            self.teacher_prompts.texts(group, step, states)  # calls the user's function
            longest = np.resize(group.prompt.token_ids, self.config.max_teacher_prompt_tokens)
            for place, sample in enumerate(group.samples):
                sample.teacher_prompt_ids = longest if self.teacher_prompts.template else np.roll(longest, place)


def with_branches(sample: Sample, prompt: int, branches: list[int]) -> Sample:
    """Add branches of these lengths. Each repeats the end of the response in its context, so its log-probs are true."""
    length = len(sample.response_ids)
    runs = [np.arange(max(length - tokens, 0), length) for tokens in (length, *branches)]
    copied = np.concatenate(runs)
    parents = np.arange(len(copied), dtype=np.int32)
    parents[np.cumsum([0, *map(len, runs[:-1])])] = [run[0] for run in runs]
    episode = replace(sample, parents=parents + prompt - 1, sampled=np.ones(len(copied), bool))
    for name in ("response_ids", "rollout_logprobs", "weight_versions", "top_ids", "top_logprobs"):
        if (values := getattr(sample, name)) is not None:
            setattr(episode, name, values[copied])
    if sample.support_sizes is not None and sample.support_ids is not None:
        firsts = sample.support_sizes.cumsum() - sample.support_sizes
        episode.support_ids = np.concatenate([sample.support_ids[firsts[run[0]] :] for run in runs])
        episode.support_sizes = sample.support_sizes[copied]
    if sample.routes is not None:  # nothing reads a branch's last token, which has none
        episode.routes = sample.routes.take(np.concatenate([np.arange(prompt), prompt + copied]), 0, mode="clip")
    return episode


def _lengthened(prompt: Prompt, length: int) -> Prompt:
    """Repeat a prompt's tokens up to this length; of one with images, whose placeholders must stay, only the last."""
    ids = prompt.token_ids
    longer = np.pad(ids, (0, length - len(ids)), "edge") if prompt.images else np.resize(ids, length)
    return replace(prompt, token_ids=longer)
