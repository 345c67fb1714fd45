"""What the episodes of a worker are doing: whether they still progress, and what a silent one waits for."""

from __future__ import annotations

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from megarl.environments.episode import CURRENT, Episode
from megarl.environments.messages import Progress, Stall
from megarl.workers.services.network_waits import frames_of_task, frames_of_thread, waits_for_network

_SAMPLE_SECONDS = 0.1
_OWN_CPU_SHARE = 0.8  # of environment.seconds: a call that has computed this long has used up its time
_LOCKED_SECONDS = 1.0  # without computing; a thread that contends for the GIL or an allocator's mutex waits less


@dataclass
class _Call:
    """Synchronous code of an episode, which is running in a thread."""

    episode: Episode | None
    native_id: int
    clock: int  # of the thread's CPU time
    cpu_at_start: float
    cpu_when_inspected: float | None = None
    advanced_at: float = 0.0  # when an inspection last found that it had computed


_calls: dict[int, _Call] = {}  # by the thread's identifier


class EpisodeThreads(ThreadPoolExecutor):
    """Threads whose calls know their episode, and which `Activity` can inspect."""

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        episode = CURRENT.get(None)

        def call() -> Any:
            CURRENT.set(episode)  # in the thread's own context, whose other variables last from call to call
            ident = threading.get_ident()
            clock = time.pthread_getcpuclockid(ident)
            _calls[ident] = _Call(episode, threading.get_native_id(), clock, time.thread_time())
            try:
                return function(*args, **kwargs)
            finally:
                del _calls[ident]

        return super().submit(call)


def has_thread_on_network(episode: Episode) -> bool:
    """Whether synchronous code of an episode is waiting for a server. It goes on when an `await` of it times out."""
    threads = (ident for ident, call in _calls.copy().items() if call.episode is episode)
    return any(waits_for_network(frame) for ident in threads for frame in frames_of_thread(ident))


class Activity:
    """Follows the running event loop's tasks. `send` is called from another thread, even while the loop is blocked."""

    def __init__(self, send: Callable[[Progress], None], seconds: float) -> None:
        self._send, self._seconds = send, seconds
        self._loop, self._loop_thread = asyncio.get_running_loop(), threading.get_ident()
        self._episodes = WeakKeyDictionary[Any, Episode]()  # by task
        self._holders = deque[Episode | None](maxlen=int(seconds / _SAMPLE_SECONDS) + 1)  # of the loop, in each sample
        self._loop.set_task_factory(self._new_task)
        threading.Thread(target=self._watch, name="activity", daemon=True).start()

    def stall_of(self, episode: Episode) -> Stall:
        """Return what a silent episode is waiting for."""
        calls = {ident: call for ident, call in _calls.copy().items() if call.episode is episode}
        frames = [frame for ident in calls for frame in frames_of_thread(ident)]
        for task, owner in [*self._episodes.items()]:
            frames += frames_of_task(task) if owner is episode else ()
        if any(map(waits_for_network, frames)):
            return Stall.NETWORK
        if any(frame.f_globals is vars(asyncio.locks) and frame.f_code.co_name == "acquire" for frame in frames):
            return Stall.OTHER_EPISODE
        for call in calls.values():
            with suppress(OSError):  # the thread has just ended, or the kernel doesn't tell
                return self._stall_of_call(call)
        held_by_others = sum(holder not in (None, episode) for holder in self._holders.copy())
        return Stall.OTHER_EPISODE if held_by_others > len(self._holders) / 2 else Stall.OWN

    def _stall_of_call(self, call: _Call) -> Stall:
        cpu = time.clock_gettime(call.clock)
        if cpu != call.cpu_when_inspected:
            call.cpu_when_inspected, call.advanced_at = cpu, time.monotonic()
        if cpu - call.cpu_at_start >= _OWN_CPU_SHARE * self._seconds:
            return Stall.OWN
        thread = Path(f"/proc/self/task/{call.native_id}")
        is_runnable = (thread / "stat").read_text().rpartition(")")[2].split()[0] == "R"
        kernel_function = (thread / "wchan").read_text()
        # wchan is 0 while a thread is on a run queue, where one that has just slept or woken is too.
        may_contend = "futex" in kernel_function or kernel_function == "0"
        if is_runnable or may_contend and time.monotonic() - call.advanced_at < _LOCKED_SECONDS:
            return Stall.CPU
        if "futex" in kernel_function and any(other.episode is not call.episode for other in _calls.copy().values()):
            return Stall.OTHER_EPISODE
        return Stall.NETWORK if kernel_function in ("sk_wait_data", "wait_woken") else Stall.OWN

    def _new_task(self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(coroutine, loop=loop, **options)
        if episode := CURRENT.get(None):
            self._episodes[task] = episode
        return task

    def _watch(self) -> None:
        """Report when the loop has moved on to another task, and when that task blocks it in a network call."""
        holder, is_on_network = None, False
        while True:
            time.sleep(_SAMPLE_SECONDS)
            task = asyncio.current_task(self._loop)
            self._holders.append(episode := self._episodes.get(task) if task else None)
            if episode and task is not holder:
                holder, is_on_network = task, False
                self._send(Progress(Stall.OWN))
            elif episode and not is_on_network and any(map(waits_for_network, frames_of_thread(self._loop_thread))):
                is_on_network = True
                self._send(Progress(Stall.NETWORK))
