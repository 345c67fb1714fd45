"""The parser processes of a task: one from the first question on, and more while questions queue up."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from megarl.rollout.multi_turn.parser_messages import Setup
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
                answers = await self._exchange(number, [question for question, _ in batch])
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

    async def _exchange(self, number: int, questions: list[Any]) -> list[Any]:
        """Return what a process answers; one that has died or hangs is replaced once."""
        for _ in range(2):
            with suppress(EOFError, OSError):  # which includes TimeoutError
                if number not in self.workers:
                    self.workers[number] = await HERE.spawn(WorkerSpec(WORKER, log=self._log_path))
                    self.workers[number].stream.send(self._setup)
                self.workers[number].stream.send(questions)
                async with asyncio.timeout(SECONDS):
                    return list(await self.workers[number].stream.receive())
            if lost := self.workers.pop(number, None):
                lost.kill()
        raise RuntimeError(f"the process of vLLM's parsers exited or hung twice; its log: {self._log_path}")
