"""Hands items to a thread in batches: a future for each of a step's responses costs more than handling most of them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from queue import SimpleQueue
from typing import Generic, TypeVar

T = TypeVar("T")


class Batcher(Generic[T]):
    """Calls `handle` on a single-threaded executor with the items that have arrived since its last call, in order."""

    def __init__(self, thread: ThreadPoolExecutor, handle: Callable[[list[T]], object]) -> None:
        self._thread, self._handle = thread, handle
        self._waiting = SimpleQueue[T]()
        self._calls: list[Future[None]] = []

    def put(self, item: T) -> None:
        self._waiting.put(item)  # first, so that a call that has not begun takes it along
        if not self._calls or self._calls[-1].running() or self._calls[-1].done():
            self._calls.append(self._thread.submit(self._take))

    async def finish(self) -> None:
        """Wait until all items are handled. Raises the first error."""
        for call in self._calls:
            if not call.done():
                await asyncio.wrap_future(call)
            call.result()

    def _take(self) -> None:
        if batch := [self._waiting.get() for _ in range(self._waiting.qsize())]:
            self._handle(batch)
