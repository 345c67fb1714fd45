"""In a reward's worker: whether a call is waiting for a server, so that its timeout is no fault of the response."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import ContextVar
from types import FrameType
from typing import Any
from weakref import WeakKeyDictionary

from megarl.workers.services.network_waits import frames_of_task, frames_of_thread, waits_for_network

SAMPLE_SECONDS = 0.05
CALL: ContextVar[int | None] = ContextVar("call", default=None)  # the number of the async call that is running
_POOL_FRAMES = {("concurrent.futures.thread", "run"), ("multiprocessing.pool", "worker")}  # under a pool's job


class CallThreads(ThreadPoolExecutor):
    """The threads of `asyncio.to_thread`, each of which knows the async call that it works for."""

    def __init__(self, count: int) -> None:
        super().__init__(count)
        self.calls: dict[int, int | None] = {}  # by the thread's identifier

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        number = CALL.get()

        def work() -> Any:
            self.calls[threading.get_ident()] = number
            try:
                return function(*args, **kwargs)
            finally:
                del self.calls[threading.get_ident()]

        return super().submit(work)


class ServerWaits:
    """Follows the calls of one worker. Create it on the main thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop, threads: CallThreads) -> None:
        self._loop, self._threads = loop, threads
        self._main = threading.get_ident()
        self._tasks = WeakKeyDictionary[Any, "int | None"]()  # the number of each task's call
        self._earlier_threads: set[threading.Thread] | None = None  # those before the sync call, while there is one
        self.is_blocked = False  # whether the last sample found the main thread held up by a server
        loop.set_task_factory(self._new_task)

    def watch(self, on_change: Callable[[bool], object]) -> None:
        """Keep `is_blocked` up to date from another thread. A stuck worker is killed, and can't be asked any more."""

        def sample() -> None:
            while True:
                time.sleep(SAMPLE_SECONDS)
                if (is_blocked := self.blocks_now()) != self.is_blocked:
                    self.is_blocked = is_blocked
                    on_change(is_blocked)

        threading.Thread(target=sample, name="server waits", daemon=True).start()

    def begin_call(self) -> None:
        self._earlier_threads = set(threading.enumerate())

    def end_call(self) -> None:
        self._earlier_threads = None

    def blocks_now(self) -> bool:
        """Whether the main thread waits for a server: itself, or in a thread or an event loop of its call."""
        frames = [*frames_of_thread(self._main)]
        if (earlier := self._earlier_threads) is not None:
            for thread in threading.enumerate():
                own = [*frames_of_thread(thread.ident or 0)]
                if thread not in earlier or any(map(_is_of_pool, own)):
                    frames += own
            frames += [inner for frame in frames for inner in self._frames_of_loop(frame)]
        return any(map(waits_for_network, frames))

    def awaits_server(self, number: int) -> bool:
        """Whether a task or a thread of this async call is waiting for a server."""
        frames: list[FrameType] = []
        for task, call in [*self._tasks.items()]:
            frames += frames_of_task(task) if call == number else ()
        for ident, call in self._threads.calls.copy().items():
            frames += frames_of_thread(ident) if call == number else ()
        return any(map(waits_for_network, frames))

    def _frames_of_loop(self, frame: FrameType) -> Iterator[FrameType]:
        """Yield the frames of the tasks of an event loop that the user's code runs in this frame."""
        if frame.f_globals is vars(asyncio.base_events) and frame.f_code.co_name == "run_forever":
            for task in asyncio.all_tasks(frame.f_locals["self"]):
                yield from frames_of_task(task)

    def _new_task(self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(coroutine, loop=loop, **options)
        self._tasks[task] = CALL.get()
        return task


def _is_of_pool(frame: FrameType) -> bool:
    return (frame.f_globals.get("__name__"), frame.f_code.co_name) in _POOL_FRAMES
