"""Decodes responses on a thread and hands them to the reward pool, while others are still being generated."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace

from megarl.rewards.pool import Group, RewardPool, Verdict
from megarl.rewards.scoring import Completion, TrainerState
from megarl.rollout.decoding import Reader
from megarl.rollout.engines.messages import Response
from megarl.runtime.batcher import Batcher
from megarl.runtime.phases import phase
from megarl.types import Prompt, RewardStatus


class Grading:
    """Grades one response to each of these prompts; every `group` consecutive ones share their prompt.

    `thread` decodes, and waits for no verdict. With `only_answered`, prompts without a ground truth aren't graded.
    Nor are the groups whose verdicts are `recorded`, by place.
    """

    def __init__(
        self,
        reader: Reader,
        rewards: RewardPool,
        thread: ThreadPoolExecutor,
        prompts: Sequence[Prompt],
        group: int = 1,
        state: TrainerState | None = None,
        only_answered: bool = False,
        recorded: Mapping[int, Verdict] | None = None,
    ) -> None:
        self._recorded = recorded or {}
        self._reader, self._rewards, self._size, self._only_answered = reader, rewards, group, only_answered
        self._groups = [Group(prompt, group, state) for prompt in prompts[::group]]
        self._decoding = Batcher(thread, self._submit_all)
        self._submitted: dict[int, tuple[str, Future[Verdict]]] = {}

    @property
    def graded(self) -> dict[int, tuple[str, Verdict]]:
        """The texts and verdicts so far, by place."""
        return {place: (text, one.result()) for place, (text, one) in self._submitted.copy().items() if one.done()}

    def put(self, place: int, response: Response) -> None:
        self._decoding.put((place, response))

    async def results(self) -> list[tuple[str, Verdict]]:
        """Return the text and the verdict of every response, in order, once all are graded. Raises the first error."""
        await self._decoding.finish()
        left = [asyncio.wrap_future(one) for _, one in self._submitted.values() if not one.done() or one.exception()]
        if left:
            with phase("grading", len(left)) as grading:
                for verdict in left:
                    verdict.add_done_callback(lambda _: grading.advance(grading.done + 1))
                await asyncio.gather(*left)
        graded = self.graded
        return [graded[place] for place in range(len(self._groups) * self._size)]

    def _submit_all(self, batch: list[tuple[int, Response]]) -> None:
        texts = self._reader.read([response.token_ids for _, response in batch])
        for text, (place, response) in zip(texts, batch, strict=True):
            self._submitted[place] = text, self._submit(self._groups[place // self._size], place, response, text)

    def _submit(self, group: Group, place: int, response: Response, text: str) -> Future[Verdict]:
        verdict = Future[Verdict]()
        if place in self._recorded:
            verdict.set_result(self._recorded[place])
            return verdict
        is_graded = group.prompt.answer or not self._only_answered
        if response.failure is None and response.score is None and is_graded:
            # Judge the policy's last turn only: what an environment has said is no answer.
            completion = Completion(text, response.truncated, response.token_ids)
            if response.sampled is not None:
                judged, messages = _judged(self._reader, response), response.messages or ()
                completion = replace(completion, text=judged, whole=text, messages=messages)
            return self._rewards.submit(group, place, completion)
        if response.failure is not None:
            verdict.set_result(Verdict(RewardStatus.ERROR, None, response.failure))
        elif response.score is not None:
            verdict.set_result(self._rewards.scored(response.score))
        else:
            status = RewardStatus.TRUNCATED if response.truncated else RewardStatus.NO_ANSWER
            verdict.set_result(Verdict(status, None, "the problem has no ground truth"))
        self._rewards.skip(group, place)
        return verdict


def _judged(reader: Reader, response: Response) -> str:
    """Return the policy's last turn, with what the prompt, or a message before it, had already written of it."""
    turn = response.last_turn
    read = response.token_ids[: turn.start]
    if response.parents is not None and response.context_ids is not None:
        read = response.context_ids[response.path_to(turn.start)[:-1]]
    elif response.context_ids is not None and not turn.start:  # a request may have switched thinking off
        read = response.context_ids[: -len(response.token_ids)]
    said, before = reader.text_of(response.token_ids[turn]), reader.text_of(read)
    return reader.opened + said if not len(read) or before.endswith(reader.opened) else said
