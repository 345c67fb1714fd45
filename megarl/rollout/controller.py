"""Rank 0's part of the rollout: which samples are requested when, and what follows from them. Nothing is collective."""

from __future__ import annotations

import asyncio
import statistics
from collections.abc import Callable, Iterable, Sequence, Set
from concurrent.futures import Future, wait
from dataclasses import dataclass, field, replace
from itertools import cycle, islice
from typing import Any

from megarl.config import Config
from megarl.data.prompts import PromptSet, Splits, checked_prompts, stable_hash
from megarl.models.weights import Manifest
from megarl.monitoring.logger import RunLog
from megarl.plugins.state import States
from megarl.rollout.engines.messages import Request, Sampling
from megarl.rollout.engines.nodes import Nodes
from megarl.rollout.engines.router import OnResponse
from megarl.rollout.rounds import pass_rate, sample_step
from megarl.rollout.sampler import Sampler, training_sampling
from megarl.run.data_order import in_order
from megarl.types import Prompt, Rollout, SampleGroup, ServiceDown, Untrustworthy

POLL_SECONDS = 0.5  # between two checks whether to give up a wait for samples
PROBE_PROMPTS, PROBE_TOKENS = 8, 32
LARGER_PROBE = 64  # prompts


class StalenessError(Untrustworthy):
    """A sample is older than schedule.max_staleness allows."""


@dataclass
class SamplingTask:
    """Sampling in progress on the pool's event loop, and how many of its responses have arrived."""

    total: int
    arrived: int = 0
    advance: Callable[[int], object] = lambda arrived: None  # of the phase that waits for it
    future: Future[Any] = field(init=False)

    def arrive(self, *_: object) -> None:
        self.arrived += 1
        self.advance(self.arrived)

    @property
    def outage(self) -> str:
        """Of a task that is done: what it says of a service that stays down, if that has ended it."""
        return str(error) if isinstance(error := self.future.exception(), ServiceDown) else ""


class RolloutController:
    """Requests the samples of a step up to schedule.max_staleness steps before they are learned from.

    Steps are learned from in their order, whichever is finished first. With max_staleness=0, a step's samples are
    requested only when the engines have the weights that are to sample them.
    """

    def __init__(
        self,
        config: Config,
        problems: Splits,
        tokenizer: Any,
        manifest: Manifest,
        log: RunLog,
        node_count: int,
        sampler: type[Sampler] = Sampler,
    ) -> None:
        self.config = config
        self.train_prompts, self.eval_prompts = _load_prompts(config, problems, tokenizer, log)
        self.nodes = Nodes(config, node_count, log.say) if node_count > 1 else None
        self.sampler = sampler(config, tokenizer, manifest, log, self.nodes)
        self.sampler.epochs_per_step = config.schedule.prompts_per_step / len(self.train_prompts.prompts)
        self.sampler.first_step = self.train_prompts.first_step
        self.pool = self.sampler.pool
        self.retired: dict[str, int] = {}  # id of a prompt that recipe.retire_at has retired -> at which step
        self.callback_states: dict[str, dict[str, Any]] = {}  # which the callbacks update in place
        # Step -> the callbacks' states when it was first requested. A checkpoint holds those of later steps.
        self.requested_states: dict[str, States] = {}
        for task in self.sampler.tasks.values():
            if task.episodes:
                task.episodes.states_of = self._states_of
        self._steps: dict[int, SamplingTask] = {}  # requested and not learned from yet
        self._probe: Future[Any] | None = None  # by the latest weights, where other samples may be older or masked
        self._busy = 0.0  # mean seconds of generation per engine, when the last step's samples were complete

    @property
    def _samples_during_updates(self) -> bool:
        return bool(self.config.schedule.max_staleness) and not self.config.engines_sleep

    def prefetch(self, version: int) -> None:
        """After a weight sync, request what may be sampled while the learner computes."""
        if self._samples_during_updates:
            self._probe = self.pool.start(sample_probe(self.sampler, self.train_prompts, version))
            self._request_steps(version)

    def request_rollout(self, step: int) -> SamplingTask:
        if (self.config.rollout.sampling_mask or self.config.carries_over) and not self._samples_during_updates:
            self._probe = self.pool.start(sample_probe(self.sampler, self.train_prompts, step))
        self._request_steps(step)
        task = self._steps.pop(step)
        if self._probe:
            task.future = self.pool.start(_with_probe(task.future, self._probe))
        return task

    def request_evaluation(self) -> SamplingTask:
        """Its samples start before those of training steps that were requested already."""
        task = SamplingTask(len(self.eval_prompts.prompts) * self.config.eval.samples_per_prompt)
        task.future = self.pool.start(self.sampler.evaluate(self.eval_prompts.prompts, task.arrive))
        return task

    def request_larger_probe(self, engines: Sequence[int], version: int) -> SamplingTask:
        """Responses of these engines that are as long as a step's."""
        task, sampling = SamplingTask(LARGER_PROBE * len(engines)), training_sampling(self.config)
        asked = _probe_prompts(self.config, self.train_prompts, LARGER_PROBE, version)
        task.future = self.pool.start(_responses(self.sampler, asked, sampling, engines, version, task.arrive))
        return task

    def discard(self, engines: Set[int], step: int) -> None:
        """Drop what these engines have sampled for this step and later ones. The other responses are used again."""
        for future in filter(None, [self._probe, *(task.future for task in self._steps.values())]):
            future.cancel()
        self._steps, self._probe = {}, None
        self.retired = {prompt: when for prompt, when in self.retired.items() if when < step}
        self.sampler.discard(engines, step)

    def poll(self, task: SamplingTask, advance: Callable[[int], object]) -> tuple[bool, bool]:
        """Wait briefly; return whether a restarted engine needs weights, and whether the task is done."""
        task.advance = advance
        advance(task.arrived)
        wait([task.future], POLL_SECONDS)
        return self.pool.needs_weights, task.future.done()

    def accept(self, rollout: Rollout, step: int) -> None:
        """Check a step's samples, retire its prompts, add the engines' metrics, and mark it complete in the journal."""
        check_staleness(rollout, step, self.config.schedule.max_staleness)
        rollout.states = dict(self.callback_states)
        if limit := self.config.recipe.retire_at:
            done = [group.prompt.id for group in (*rollout.groups, *rollout.replaced) if pass_rate(group) >= limit]
            self.retired = dict.fromkeys(done, step) | self.retired
        busy = statistics.mean(self.pool.busy_seconds())
        rollout.seconds["engines"], self._busy = busy - self._busy, busy
        rollout.restarts, rollout.engines = self.pool.restarts, self.pool.take_metrics()
        self.sampler.complete(step, rollout)

    def _request_steps(self, version: int) -> None:
        """Request the samples of all steps that may use these weights and aren't requested yet."""
        schedule = self.config.schedule
        self.requested_states = {step: of for step, of in self.requested_states.items() if int(step) >= version}
        for step in range(version, min(version + schedule.max_staleness + 1, self.config.run.steps)):
            if step not in self._steps:
                self.requested_states.setdefault(str(step), dict(self.callback_states))
                task = SamplingTask(schedule.prompts_per_step * schedule.samples_per_prompt)
                task.future = self.pool.start(self._sample(step, task, self._probe))
                self._steps[step] = task

    def _states_of(self, due: int) -> States:
        """Return the callbacks' states when a step was requested; for an evaluation, those of now."""
        return self.requested_states.get(str(due), self.callback_states)

    async def _sample(self, step: int, task: SamplingTask, probe: Future[Any] | None) -> Rollout:
        if probe:  # it goes first and has the engines to itself, because the learner waits for it
            await asyncio.wrap_future(probe)
        known = step - self.config.schedule.max_staleness  # results of earlier steps are there whenever this starts
        retired = {prompt for prompt, when in self.retired.items() if when < known}
        sample, barriers = self.sampler.sample, self.sampler.has_barriers
        hook, states = self.sampler.hook, self._states_of(step)
        rollout = await sample_step(
            self.config, self.train_prompts, step, sample, task.arrive, retired, barriers, hook, states
        )
        self.sampler.review(step)
        return rollout


async def sample_probe(sampler: Sampler, prompts: PromptSet, version: int = 0) -> list[SampleGroup]:
    """Return a short response of every engine to each of a few prompts; not graded."""
    config, sampling = sampler.config, training_sampling(sampler.config)
    sampling = replace(sampling, max_tokens=min(PROBE_TOKENS, sampling.max_tokens))
    asked = _probe_prompts(config, prompts, PROBE_PROMPTS, version)
    return await _responses(sampler, asked, sampling, range(config.rollout.engines), version)


def _probe_prompts(config: Config, prompts: PromptSet, count: int, version: int) -> list[Prompt]:
    """Return other prompts for each version: what rounding does to one outlasts a step. A small set's repeat."""
    chosen = prompts.drawn(count, stable_hash(config.run.seed, "probe", version), {*config.schedule.skip_prompts})
    return list(islice(cycle(chosen), count))


async def _responses(
    sampler: Sampler,
    asked: list[Prompt],
    sampling: Sampling,
    engines: Iterable[int],
    version: int,
    on_response: OnResponse = lambda place, response: None,
) -> list[SampleGroup]:
    """Return a group for each prompt, with a response of each of these engines.

    They are never truncated: within a mask of one token, any two policies agree.
    """
    sampling = replace(sampling, top_p=1.0, top_k=0, keeps_support=False)
    seeds = (stable_hash(sampler.config.run.seed, "probe", version, len(asked), i) for i in range(len(asked)))
    requests = [
        Request(one.token_ids.tolist(), seed, images=one.images) for one, seed in zip(asked, seeds, strict=True)
    ]
    generating = (sampler.pool.generate(requests, sampling, on_response=on_response, on=index) for index in engines)
    of_prompts = zip(asked, zip(*await asyncio.gather(*generating), strict=True), strict=True)
    return [SampleGroup(prompt, [one.as_sample(i) for i, one in enumerate(own)]) for prompt, own in of_prompts]


async def _with_probe(sampled: Future[Rollout], probe: Future[Any]) -> Rollout:
    rollout = await asyncio.wrap_future(sampled)
    rollout.probe = await asyncio.wrap_future(probe)
    return rollout


def check_staleness(rollout: Rollout, step: int, most: int) -> None:
    """Raises StalenessError if a token's weights are more than `most` versions older than the step's, or newer."""
    for sample in rollout.samples:
        oldest, newest = int(sample.weight_versions.min()), int(sample.weight_versions.max())
        if not step - most <= oldest <= newest <= step:
            raise StalenessError(
                f"step {step} got a sample of weight versions {oldest} to {newest}; schedule.max_staleness={most} lets "
                f"it have {step - most} to {step}"
            )


def _load_prompts(config: Config, problems: Splits, tokenizer: Any, log: RunLog) -> tuple[PromptSet, PromptSet]:
    """Return the training and evaluation prompts (none without data.eval), checked against the schedule."""
    train, held_out = (
        checked_prompts(config, split, tokenizer, problems[split]) if split in problems else PromptSet([], 0)
        for split in ("train", "eval")
    )
    for name, prompts in (("train", train), ("eval", held_out)):
        if prompts.dropped:
            limit = config.data.max_prompt_tokens
            log.say(f"data.{name}: dropped {prompts.dropped} prompts of over {limit} tokens{prompts.dropped_by_source}")
    return in_order(config, train, problems["train"], tokenizer), held_out
