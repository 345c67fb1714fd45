"""How a draw goes from its requests to its graded groups, and how several draws are awaited together.

A *draw* is one batch of samples: n responses to each of several prompts.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import torch

from megarl.config import Config
from megarl.data.prompts import stable_hash
from megarl.rewards.pool import Verdict
from megarl.rewards.process import NoVerdict
from megarl.rewards.unscored import score_unscored
from megarl.rollout.engines.messages import NO_STEP, Request, Response, Sampling
from megarl.rollout.engines.pool import RolloutPool
from megarl.rollout.grading import Grading, reward_input
from megarl.rollout.task import Task
from megarl.run.stopping import got_sigterm
from megarl.runtime.batcher import Batcher
from megarl.types import FEEDBACK, Prompt, SampleGroup

ADDED = "added"  # the first element of the seed of the samples that recipe.group_hook adds


@dataclass(frozen=True)
class TaskDraw:
    """The part of a call of `Sampler.sample` that belongs to one task.

    A *place* is a position in the list of requests, which has n consecutive requests for each prompt.
    """

    task: Task
    prompts: Sequence[Prompt]
    n: int  # samples per prompt
    sampling: Sampling
    seed: tuple[Any, ...]  # goes into the seed of every request; its first element says what the samples are for
    first_index: int  # the index of each prompt's first sample
    step: int  # the training step that the samples are for, or NO_STEP
    supplied_responses: Sequence[Response]  # by place; unless this is empty, they are graded and nothing is generated

    @property
    def is_evaluation(self) -> bool:
        return bool(self.seed[0] == "eval")

    def build_requests(self, run_seed: int) -> list[Request]:
        """Return n requests for each prompt, seeded by the run's seed, the draw's seed, the prompt and the index."""
        requests = []
        for prompt in self.prompts:
            token_ids = prompt.token_ids.tolist()
            for index in range(self.first_index, self.first_index + self.n):
                request_seed = stable_hash(run_seed, *self.seed, prompt.id, index)
                requests.append(Request(token_ids, request_seed, self.step, images=prompt.images))
        if self.seed[0] == ADDED:  # in a resumed run, the hook may ask for other samples with the same indices
            for place, request in enumerate(requests):
                supplied_response = self.supplied_responses[place] if self.supplied_responses else None
                requests[place] = _seeded_by_content(request, supplied_response)
        return requests

    def build_groups(
        self, requests: Sequence[Request], responses: Mapping[int, Response], graded: Sequence[tuple[str, Verdict]]
    ) -> list[SampleGroup]:
        """Return one group of samples for each prompt, from the request, response, text and verdict of every place.

        Truncated and empty responses, and those that have caused a failure, get their scores here.
        """
        n, reward = self.n, self.task.config.reward
        samples = [
            responses[place].as_sample(
                self.first_index + place % n,
                text,
                status=verdict.status,
                score=verdict.score,
                parts=verdict.parts,
                extracted=verdict.extracted,
                reason=verdict.reason if verdict.status.failed else None,
                caused_failure=verdict.caused_failure,
                extra=verdict.extra | _feedback_of_environment(responses[place]),
                seed=requests[place].seed,
            )
            for place, (text, verdict) in enumerate(graded)
        ]
        for place, sample in enumerate(samples):
            if sample.episode and responses[place].failure is None:
                inputs = reward_input(self.task.reader, self.prompts[place // n], responses[place])
                sample.episode = sample.episode | {"reward_input": inputs}
        groups = []
        for number, prompt in enumerate(self.prompts):
            is_graded = bool(prompt.answer) or not self.task.only_answered
            has_correctness = reward.correct_at is not None and is_graded
            groups.append(SampleGroup(prompt, samples[number * n : (number + 1) * n], has_correctness=has_correctness))
        score_unscored(groups, reward.truncated_score, across_prompts=self.step != NO_STEP)
        return groups


def _feedback_of_environment(response: Response) -> dict[str, str]:
    """Return the entry of Sample.extra for the feedback that an episode's environment has given, if there is any."""
    episode = response.episode or {}
    return {FEEDBACK: episode[FEEDBACK]} if FEEDBACK in episode else {}


def _seeded_by_content(request: Request, response: Response | None) -> Request:
    """Return the request with a seed that also depends on its prompt's tokens, and on the response if there is one."""
    response_content = [response.token_ids.tolist(), response.logprobs.tolist(), response.score] if response else None
    return replace(request, seed=stable_hash(request.seed, request.prompt_ids, response_content))


class GradedDraw(NamedTuple):
    """What the reward alarms need to know about a finished draw."""

    task: Task
    training_groups: list[SampleGroup]  # empty for an evaluation, a greedy baseline and the hook's additions
    verdicts: list[Verdict]
    texts: list[str]  # of the responses


class ResponseCollector:
    """Collects the responses of one draw, and passes each to grading, the teacher and the journal as it arrives."""

    responses: dict[int, Response]  # by place; complete once `collect` has returned
    generation_end: float  # the time.monotonic() at which generation ended; set by `collect`

    def __init__(
        self,
        draw: TaskDraw,
        requests: Sequence[Request],
        grading: Grading,
        recorded_verdicts: Mapping[int, Verdict],
        journal_writes: Batcher[tuple[Request, Response]],
        on_response: Callable[[], object],
    ) -> None:
        self._draw, self._requests = draw, requests
        self._grading, self._recorded_verdicts = grading, recorded_verdicts
        self._journal_writes = journal_writes
        self._on_response = on_response
        # The teacher sees only training samples, and no greedy baseline.
        self._teacher = draw.task.teacher if draw.step != NO_STEP and draw.sampling.temperature else None
        if draw.task.config.recipe.teacher_prompt:  # it is asked once the groups are complete, by Sampler.teach
            self._teacher = None
        self._teacher_calls: dict[int, asyncio.Task[Response]] = {}  # by place

    async def collect(self, pool: RolloutPool, journaled: dict[int, Response]) -> list[tuple[str, Verdict]]:
        """Generate the responses that aren't among the `journaled` ones, and return the text and verdict of each place.

        This returns once all responses are graded, have the teacher's log-probs if they need them, and are written to
        the journal. The responses themselves are then in `self.responses`.
        """
        self.responses = journaled
        for place, response in journaled.items():
            self._receive(place, response, is_new=False)
        missing_places = [place for place in range(len(self._requests)) if place not in journaled]
        try:
            new_responses = await self._generate(pool, missing_places)
            self.responses.update(zip(missing_places, new_responses, strict=True))
            self.generation_end = time.monotonic()
            graded = await self._grading.results()
            await self._await_teacher(graded)
        finally:
            self._cancel_teacher_calls()
        await self._journal_writes.finish()  # the step may be marked as complete once the draw has returned
        return graded

    async def _generate(self, pool: RolloutPool, places: list[int]) -> list[Response]:
        """Return a response for each of these places: the supplied one, or else an episode or an engine's response.

        Each is passed on to grading, the teacher and the journal as soon as it arrives.
        """
        draw = self._draw
        requests = [self._requests[place] for place in places]

        def on_arrival(position: int, response: Response) -> None:
            """Receive the response to `places[position]`."""
            self._receive(places[position], response, is_new=True)

        if draw.supplied_responses:
            responses = [draw.supplied_responses[place] for place in places]
            for position, response in enumerate(responses):
                on_arrival(position, response)
            return responses
        if draw.task.episodes:
            prompts = [draw.prompts[place // draw.n] for place in places[:: draw.n]]
            return await draw.task.episodes.play(prompts, requests, draw.sampling, on_arrival, draw.is_evaluation)
        return await pool.generate(requests, draw.sampling, draw.n, on_arrival)

    def _receive(self, place: int, response: Response, is_new: bool) -> None:
        """Start grading a response, report its arrival, and ask the teacher for its log-probs if they are needed.

        A response that `is_new` is also queued for the journal, unless it is an episode that has ended after SIGTERM.
        """
        self._grading.put(place, response)
        self._on_response()
        can_be_journaled = self._can_be_journaled()
        recorded = self._recorded_verdicts.get(place)
        if recorded:
            is_masked = recorded.status.failed and not recorded.caused_failure
        else:
            is_masked = response.failure is not None and not (response.episode or {}).get("caused_failure")
        if self._teacher and response.teacher_logprobs is None and not is_masked:
            self._teacher_calls[place] = asyncio.create_task(self._teacher.taught(self._requests[place], response))
        if is_new and can_be_journaled:
            self._journal_writes.put((self._requests[place], response))

    def _can_be_journaled(self) -> bool:
        """Return False for the episodes of a process that has got SIGTERM, which may have killed their tools."""
        return not (self._draw.task.episodes and got_sigterm())

    async def _await_teacher(self, graded: list[tuple[str, Verdict]]) -> None:
        """Wait for the teacher, replace each response by its copy with the teacher's log-probs, and journal that copy.

        Where the teacher has failed, the verdict in `graded` is replaced by that failure, which masks the sample.
        """
        for place, teacher_call in self._teacher_calls.items():
            try:
                self.responses[place] = await teacher_call
            except NoVerdict as failure:
                text, _ = graded[place]
                graded[place] = text, Verdict(failure.status, None, str(failure))
            else:
                if self._can_be_journaled():  # of two records with the same seed, the later one counts
                    self._journal_writes.put((self._requests[place], self.responses[place]))

    def _cancel_teacher_calls(self) -> None:
        """Cancel the teacher's unfinished calls, and retrieve the errors of finished ones, which asyncio would log."""
        for teacher_call in self._teacher_calls.values():
            was_running = teacher_call.cancel()
            if not was_running and not teacher_call.cancelled():
                teacher_call.exception()


def is_bitwise(config: Config) -> bool:
    """Return whether runs of this config are bitwise reproducible on this machine, which they never are on GPUs."""
    return config.is_reproducible and not torch.cuda.is_available()


async def gather_draws[T](config: Config, draws: Iterable[Awaitable[T]]) -> list[T]:
    """Await draws of samples concurrently, and return their results in order.

    A bitwise reproducible run awaits them one after another, because timing would otherwise decide the batches.
    """
    if is_bitwise(config):
        return [await draw for draw in draws]
    return await gather_or_cancel(draws)


async def gather_or_cancel[T](draws: Iterable[Awaitable[T]]) -> list[T]:
    """Await draws concurrently, and return their results in order. If one fails, the others are cancelled."""
    tasks = [asyncio.ensure_future(draw) for draw in draws]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
