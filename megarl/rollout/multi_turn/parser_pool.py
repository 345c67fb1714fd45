"""The parser processes of a task: one from the first question on, and more while questions queue up."""

import asyncio
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from megarl.environments.messages import BadRequest
from megarl.rollout.multi_turn.parser_messages import Parsed, ParseTurn, Setup
from megarl.workers.process import HERE, WorkerHandle, WorkerSpec

WORKER = "megarl.rollout.multi_turn.parser_worker"
SECONDS = 600.0  # for a process to answer, its imports included
BATCH = 64  # questions in one message
BACKLOG_SECONDS = 1.0  # of queued work, from which another process starts


class ParserPool:
    """Use it in one event loop, and call `kill` at the end."""

    def __init__(self, setup: Setup, most: int, log_path: Path | None) -> None:
        self._setup, self._most, self._log_path = setup, most, log_path
        self._queue = asyncio.Queue[tuple[Any, asyncio.Future[Any]]]()
        self._serving: list[asyncio.Task[None]] = []
        self._is_growing = False
        self._fatal: set[int] = (
            set()
        )  # hashes of the questions that have ended a process: a group's episodes repeat them
        self.workers: dict[int, WorkerHandle] = {}

    async def ask(self, question: Any, tool: str | None, reasoning: str | None) -> Any:
        if not self._serving:
            self._grow()
        self._queue.put_nowait(((question, tool, reasoning), answer := asyncio.Future[Any]()))
        return await answer

    def kill(self) -> None:
        while self.workers:
            self.workers.popitem()[1].kill()

    def _grow(self, *warm_up: Any) -> None:
        self._is_growing = True
        self._serving.append(asyncio.create_task(self._serve(len(self._serving), [*warm_up])))

    async def _serve(self, number: int, warm_up: list[Any]) -> None:
        """A further process first repeats a question, so that no episode waits for its imports."""
        if warm_up:
            await self._exchange(number, warm_up)
        self._is_growing, earlier = False, 0.0
        while True:
            batch = [await self._queue.get()]
            batch += [self._queue.get_nowait() for _ in range(min(BATCH - 1, self._queue.qsize()))]
            began = time.monotonic()
            try:
                answers = await self._answers(number, [question for question, _ in batch])
            except Exception as error:  # whoever waits raises it
                answers = [error] * len(batch)
            for (_, waiting), answer in zip(batch, answers, strict=True):
                if not waiting.done():
                    (waiting.set_exception if isinstance(answer, Exception) else waiting.set_result)(answer)
            backlog = self._queue.qsize() * (time.monotonic() - began) / len(batch)
            # Twice in a row: a single slow batch has imported something.
            if min(earlier, backlog) > BACKLOG_SECONDS and len(self._serving) < self._most and not self._is_growing:
                self._grow(batch[0][0])
            earlier = backlog

    async def _answers(self, number: int, questions: list[Any]) -> list[Any]:
        """Return what a process answers. If it dies or hangs, another one gets the questions singly."""
        is_harmless = not self._fatal or self._fatal.isdisjoint(hash(repr(question)) for question in questions)
        answers = await self._exchange(number, questions) if is_harmless else None
        return [await self._single_answer(number, question) for question in questions] if answers is None else answers

    async def _single_answer(self, number: int, question: Any) -> Any:
        if (key := hash(repr(question))) not in self._fatal:
            if answers := await self._exchange(number, [question]):
                return answers[0]
            if await self._exchange(number, []) is None:  # so it isn't the question's fault
                raise RuntimeError(f"the process of vLLM's parsers exited or hung twice; its log: {self._log_path}")
            self._fatal.add(key)
        if isinstance(turn := question[0], ParseTurn):  # a policy may write anything: that is text, not a failure
            return Parsed(None, turn.text, [])
        return BadRequest("this request crashes or hangs vLLM's parsers; simplify its schemas")

    async def _exchange(self, number: int, questions: list[Any]) -> list[Any] | None:
        """Return None if the process dies or hangs; the next exchange then starts another."""
        with suppress(EOFError, OSError):  # which includes TimeoutError
            if number not in self.workers:
                self.workers[number] = await HERE.spawn(WorkerSpec(WORKER, log=self._log_path))
                self.workers[number].stream.send(self._setup)
            self.workers[number].stream.send(questions)
            async with asyncio.timeout(SECONDS):
                return list(await self.workers[number].stream.receive())
        if lost := self.workers.pop(number, None):
            lost.kill()
        return None
