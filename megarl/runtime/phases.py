"""The phases of a process: their time and progress, messages about slow ones, and points where tests let it fail.

MEGARL_FAILPOINT="rank 1 update 4" kills rank 1 when it begins the phase update for the fourth time.
"engine 0.1 generation 9" kills rollout engine 0, in the first of its processes, before its ninth step of generation.
"rank 1 update 4 stop" stops the process instead, as SIGSTOP does, and "rank 1 update 4 raise" raises an error in it.
"rank 1 update 4 term" sends it SIGTERM. Several are separated by commas.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

VARIABLE = "MEGARL_FAILPOINT"
PROCESS = "MEGARL_PROCESS"  # name of this process if it isn't a rank
FIRST_WORDS_SECONDS = 60.0  # without progress until a phase is reported; the time doubles with each report
LOOK_SECONDS = 1.0
mark: Callable[[str], AbstractContextManager[Any]] = nullcontext  # a profiler sets this to mark phases in its trace
_reached: Counter[str] = Counter()
_running: list[Phase] = []


class Phase:
    """A piece of work that is timed; `total` is the number of items to be done in it."""

    def __init__(self, name: str, total: int | None = None) -> None:
        self.name, self.total, self.done, self.seconds = name, total, 0, 0.0
        self.first: int | None = None  # the first count, which includes what was done ahead of the phase
        self.began = self.moved = time.monotonic()
        self.patience = FIRST_WORDS_SECONDS

    def advance(self, done: int) -> None:
        """Record that `done` items are done."""
        if self.first is None:
            self.first = done
        if done != self.done:
            self.done, self.moved, self.patience = done, time.monotonic(), FIRST_WORDS_SECONDS

    def end(self) -> None:
        self.seconds = time.monotonic() - self.began

    def words(self) -> str | None:
        """Return a message if the phase has made no progress for a while; the time until the next one doubles."""
        if (silent := time.monotonic() - self.moved) < self.patience:
            return None
        self.patience *= 2
        return f"waiting {silent:.0f} s for {self.name}" + (f": {self.done} of {self.total} done" if self.total else "")


_between = Phase("work between phases")


@contextmanager
def phase(name: str, total: int | None = None) -> Iterator[Phase]:
    """Time the block as a phase; its `seconds` are set afterwards."""
    _reached[name] += 1
    process = os.environ.get(PROCESS) or f"rank {os.environ.get('RANK', 0)}"
    reached, asked = f"{process} {name} {_reached[name]}", os.environ.get(VARIABLE, "").split(",")
    for end, sent in (("", signal.SIGKILL), (" stop", signal.SIGSTOP), (" term", signal.SIGTERM)):
        if reached + end in asked:
            os.kill(os.getpid(), sent)
    if f"{reached} raise" in asked:
        raise RuntimeError(f"{VARIABLE}={reached} raise")
    running = Phase(name, total)
    _between.moved = time.monotonic()
    _running.append(running)
    try:
        with mark(name):
            yield running
    finally:
        running.end()
        _between.moved = time.monotonic()
        _running.remove(running)


@contextmanager
def marked_by(marker: Callable[[str], AbstractContextManager[Any]]) -> Iterator[None]:
    """Within the block, every phase runs in `marker(its name)`."""
    global mark
    before, mark = mark, marker
    try:
        yield
    finally:
        mark = before


def running_phases() -> list[Phase]:
    """Return the phases that run now, on any thread, in the order in which they began. Of several with one
    name, such as the grading of single groups, only the first."""
    first: dict[str, Phase] = {}
    return [one for one in list(_running) if first.setdefault(one.name, one) is one]


def report_progress() -> None:
    """Record progress: none of the running phases is stuck."""
    for running in [_between, *_running]:
        running.moved = time.monotonic()


def silence() -> tuple[str, float]:
    """Return the innermost running phase, and the seconds since any phase last made progress."""
    running = [_between, *_running]
    return running[-1].name, time.monotonic() - max(one.moved for one in running)


class Watch:
    """Reports what this process waits for, on a thread of its own, until it is closed."""

    def __init__(self, say: Callable[[str], object]) -> None:
        self._say, self._closed = say, threading.Event()
        threading.Thread(target=self._look, name="watch", daemon=True).start()

    def close(self) -> None:
        self._closed.set()

    def _look(self) -> None:
        while not self._closed.wait(LOOK_SECONDS):
            for running in running_phases():
                if words := running.words():
                    self._say(words)
