"""Reads and grades responses on a thread, while others are still being generated."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from queue import Empty, SimpleQueue

from megarl.rewards.pool import RewardPool, Verdict
from megarl.rollout.decoding import Reader
from megarl.rollout.engines.messages import Response
from megarl.runtime.phases import phase
from megarl.types import Prompt, RewardStatus


class Grading:
    """Grades a batch of responses to these prompts; `graded` collects texts and verdicts by place. A verdict depends
    only on its response, not on the others in the batch.

    `thread` waits for the verdicts; the processes that do the work are the reward pool's.
    """

    def __init__(
        self, reader: Reader, rewards: RewardPool, thread: ThreadPoolExecutor, prompts: Sequence[Prompt]
    ) -> None:
        self._reader, self._rewards, self._thread, self._prompts = reader, rewards, thread, prompts
        self._references = [rewards.reference(prompt) for prompt in prompts]
        self._waiting: SimpleQueue[tuple[int, Response]] = SimpleQueue()
        self._tasks: list[Future[None]] = []
        self.graded: dict[int, tuple[str, Verdict]] = {}

    def put(self, place: int, response: Response) -> None:
        self._waiting.put((place, response))
        self._tasks.append(self._thread.submit(self._grade_what_waits))

    async def results(self) -> list[tuple[str, Verdict]]:
        """Return the text and the verdict of every response, in order, once all are graded. Raises any error of the
        thread."""
        for task in self._tasks:
            await asyncio.wrap_future(task)
        return [self.graded[place] for place in range(len(self._references))]

    def _grade_what_waits(self) -> None:
        batch = []
        while True:
            try:
                batch.append(self._waiting.get_nowait())
            except Empty:
                break
        if not batch:
            return  # an earlier call has taken it along
        reader, rewards = self._reader, self._rewards
        texts = reader.read([response.token_ids for _, response in batch])
        asked, decided = [], {}
        for text, (place, response) in zip(texts, batch, strict=True):
            if response.failure is not None:
                decided[place] = Verdict(RewardStatus.ERROR, None, response.failure)
            elif response.score is not None:
                decided[place] = rewards.scored(response.score)
            else:  # judge the policy's last turn only: what an environment has said is no answer
                judged = text if response.sampled is None else _judged(reader, response)
                asked.append((place, (judged, self._references[place], response.truncated)))
        with phase("grading", len(asked)) as grading:
            verdicts = rewards.grade([question for _, question in asked], grading.advance)
        for (place, _), verdict in zip(asked, verdicts, strict=True):
            decided[place] = rewards.unless_restated(verdict, self._prompts[place])
        self.graded.update((place, (text, decided[place])) for text, (place, _) in zip(texts, batch, strict=True))


def _judged(reader: Reader, response: Response) -> str:
    """Return the policy's last turn, with what the prompt, or a message before it, had already written of it."""
    turn = response.last_turn
    said, before = reader.text_of(response.token_ids[turn]), reader.text_of(response.token_ids[: turn.start])
    return reader.opened + said if not turn.start or before.endswith(reader.opened) else said
