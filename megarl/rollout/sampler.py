"""Samples responses to prompts and has them verified, in the background, from one process that needs no ranks."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import defaultdict
from collections.abc import Callable, Sequence, Set
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from megarl.config import Config, RewardConfig
from megarl.config.rollout import used_temperature
from megarl.data.prompts import stable_hash
from megarl.models.weights import Manifest
from megarl.monitoring.reward_alarms import Alarm, nothing_to_reward
from megarl.plugins.loader import terms
from megarl.rewards.pool import RewardPool, worker_count
from megarl.rewards.references import CHECKED
from megarl.rewards.scoring import TrainerState
from megarl.rollout.decoding import Reader
from megarl.rollout.engines.messages import FIRST, Request, Response, Sampling
from megarl.rollout.engines.nodes import Nodes
from megarl.rollout.engines.pool import RolloutPool
from megarl.rollout.graded import write_graded
from megarl.rollout.grading import Grading
from megarl.rollout.journal import FOLDER, KeptResponses
from megarl.rollout.multi_turn.episodes import Episodes
from megarl.run.stopping import got_sigterm
from megarl.runtime.batcher import Batcher
from megarl.runtime.cgroups import cores
from megarl.types import Prompt, Rollout, SampleGroup
from megarl.workers.process import Node


class Log(Protocol):
    """Where engines write their logs, and how to tell the user something."""

    folder: Path

    def say(self, text: str) -> None: ...


class Sampler:
    """The rollout engines and the verifier."""

    def __init__(
        self, config: Config, tokenizer: Any, manifest: Manifest, log: Log, nodes: Nodes | None = None
    ) -> None:
        self.config, self.log = config, log
        self._reader, self._grader = Reader(config, tokenizer), ThreadPoolExecutor(1, "grader")
        self.pool = RolloutPool(config, log.folder / "logs", manifest, log.say, nodes, self._reader.closing)
        self.rewards, self.alarm = reward_pool(config.reward, self.pool.other_nodes, log.say), Alarm()
        self.epochs_per_step, self.first_step = 0.0, 0  # for rewards; whoever has the training prompts sets them
        self.episodes = (
            Episodes(config, self._reader, self.pool, log.folder / "logs", log.say, self.pool.other_nodes)
            if config.environment.name
            else None
        )
        warns, skipped = config.run.on_spike == "warn", config.schedule.skip_prompts
        self.kept = KeptResponses(log.folder, log.say, learns_from_spikes=warns, skipped=skipped)
        self._discards = 0  # calls of `discard` so far
        self._journal = ThreadPoolExecutor(1, "journal")  # a slow shared file system must not stall the engines' loop
        self._has_sampled = False  # for training
        self._only_answered = not config.learns_from_rewards and bool(CHECKED.keys() & terms(config.reward.name))

    async def sample(
        self,
        prompts: Sequence[Prompt],
        n: int,
        sampling: Sampling,
        seed: tuple[Any, ...],
        *,
        first: int = 0,
        due: int = FIRST,
        on_response: Callable[[], object] = lambda: None,
        seconds: defaultdict[str, float] | None = None,
    ) -> list[SampleGroup]:
        """Return n scored samples of each prompt, with indices from `first` on.

        The random numbers of a sample depend only on the run's seed, `seed`, the prompt and the index. The seconds of
        generation, and of grading after it, are added to `seconds`. `due` goes into the requests to the engines.
        """
        step = (self.pool.version or 0) if due == FIRST else due
        state = TrainerState(step, self.config.run.steps, (step - self.first_step) * self.epochs_per_step)
        each = [prompt for prompt in prompts for _ in range(n)]
        grading = Grading(self._reader, self.rewards, self._grader, each, n, state, self._only_answered)

        def arrive(place: int, response: Response) -> None:
            grading.put(place, response)
            on_response()

        started = time.monotonic()
        requests = [
            Request(token_ids, stable_hash(self.config.run.seed, *seed, prompt.id, i), due)
            for prompt in prompts
            for token_ids in [prompt.token_ids.tolist()]
            for i in range(first, first + n)
        ]
        if self.kept.is_open(due):
            responses = self.kept.of(requests, n)
        else:
            responses = await asyncio.wrap_future(self._journal.submit(self.kept.of, requests, n))
        writes = Batcher(self._journal, partial(self._keep, self._discards))
        for place, response in responses.items():
            arrive(place, response)
        places = [place for place in range(len(requests)) if place not in responses]
        asked = [requests[place] for place in places]

        def finish(i: int, response: Response) -> None:
            arrive(places[i], response)
            if not (self.episodes and got_sigterm()):  # which may have killed the episode's tools
                writes.put((asked[i], response))

        if self.episodes:
            answers = await self.episodes.play([prompts[i // n] for i in places[::n]], asked, sampling, finish)
        else:
            answers = await self.pool.generate(asked, sampling, n, finish)
        responses |= zip(places, answers, strict=True)
        generated = time.monotonic()
        graded = await grading.results()
        await writes.finish()  # the step may be marked as complete once this returns
        if seconds is not None:
            seconds["generation"] += generated - started
            seconds["grading"] += time.monotonic() - generated
        texts, verdicts = [text for text, _ in graded], [verdict for _, verdict in graded]
        if alarm := self.alarm.message(self.pool.version if due == FIRST else ("step", due), verdicts):
            self.log.say(alarm)
        if seed[0] == "step" and not self._has_sampled and self.config.learns_from_rewards:
            self._has_sampled, reward = True, self.config.reward
            if alarm := nothing_to_reward(reward.name, verdicts, texts, reward.correct_at):
                self.log.say(alarm)
        samples = [
            responses[i].as_sample(
                first + i % n,
                text,
                status=verdict.status,
                score=verdict.score,
                parts=verdict.parts,
                extracted=verdict.extracted,
                reason=verdict.reason if verdict.status.failed else None,
                extra=verdict.extra,
                seed=requests[i].seed,
            )
            for i, (text, verdict) in enumerate(graded)
        ]
        return [SampleGroup(prompt, samples[i * n : (i + 1) * n]) for i, prompt in enumerate(prompts)]

    def _keep(self, discards: int, batch: list[tuple[Request, Response]]) -> None:
        for request, response in batch if discards == self._discards else ():  # else its step was given up meanwhile
            self.kept.keep(request, response)

    def complete(self, step: int, rollout: Rollout) -> None:
        """Mark a step complete in the journal, and have its verdicts written there."""

        def write() -> None:
            with suppress(OSError):  # only a replay needs them
                write_graded(self.log.folder / FOLDER, step, rollout)

        self.kept.complete(step, [(sample.status, sample.score) for sample in rollout.samples])
        if self.kept.is_open(step):
            self._journal.submit(write)

    def flush(self) -> None:
        """Wait until the journal is written."""
        self._journal.submit(lambda: None).result()

    def discard(self, engines: Set[int], step: int) -> None:
        """Remove these engines' responses from the journal, from this step on. Cancel all sampling first."""
        self._discards += 1
        self._journal.submit(self.kept.forget_engines, engines, step).result()

    async def evaluate(self, prompts: Sequence[Prompt], advance: Callable[[int], object]) -> list[SampleGroup]:
        """Return eval.samples_per_prompt scored samples of each held-out prompt, always with the same random numbers.

        `advance` is called with the number of responses that have arrived.
        """
        n, sampling, arrived = self.config.eval.samples_per_prompt, evaluation_sampling(self.config), itertools.count(1)
        return await self.sample(prompts, n, sampling, ("eval",), on_response=lambda: advance(next(arrived)))

    def close(self) -> None:
        self.pool.close()
        if self.episodes:
            self.episodes.close()
        self._grader.shutdown(cancel_futures=True)
        self.rewards.close()
        self._journal.shutdown()
        self.kept.close()

    def __enter__(self) -> Sampler:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def reward_pool(reward: RewardConfig, nodes: Sequence[Node] = (), say: Callable[[str], object] = print) -> RewardPool:
    return RewardPool(
        workers=reward.workers or worker_count(cores()),
        cpu_seconds=reward.cpu_seconds,
        memory_bytes=reward.memory_mib << 20,
        recycle_after=reward.recycle_after,
        reward=reward.name,
        lenient=reward.lenient,
        correct_at=reward.correct_at,
        grade_truncated=reward.grade_truncated,
        wall_seconds=reward.timeout_seconds,
        concurrency=reward.concurrency,
        settings=reward.model_dump(),
        nodes=nodes if reward.all_nodes else (),
        say=say,
    )


def training_sampling(config: Config) -> Sampling:
    rollout, temperature = config.rollout, used_temperature(config.rollout.temperature)
    limits = rollout.max_response_tokens, tuple(rollout.stop)
    return Sampling(temperature, rollout.top_p, rollout.top_k, *limits, keeps_support=rollout.sampling_mask)


def evaluation_sampling(config: Config) -> Sampling:
    max_tokens = config.eval.max_response_tokens or config.rollout.max_response_tokens
    temperature = used_temperature(config.eval.temperature)
    return Sampling(temperature, config.eval.top_p, config.eval.top_k, max_tokens, tuple(config.rollout.stop))
