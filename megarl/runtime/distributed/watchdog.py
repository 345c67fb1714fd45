"""Ends a run that makes no more progress, and records where every rank stood.

Rank 0 notices every stall, because it waits for whatever engine, worker or other rank is stuck. After too long without
progress it writes its stacks to RUN/logs/stalled, which makes each rank do so, and ends the run. A rank without
stacks was unable to write them, for example because its process was stopped. Rank 0 itself is watched by the last rank,
which is on another node if there are several, by a file that rank 0 touches.
"""

from __future__ import annotations

import faulthandler
import os
import threading
import time
from contextlib import suppress
from pathlib import Path

from megarl.runtime.distributed.rank import say_last_words
from megarl.runtime.outputs import remove_own
from megarl.runtime.phases import LOOK_SECONDS, get_on, silence

ANSWER_SECONDS = 75.0  # for the other ranks' stacks: a network file system shows a new folder up to a minute later
PAUSE_SECONDS = 10.0  # after a longer time between two looks, this process itself was stopped
STACKS = r"rank_\d+\.(txt|partial)"
STALLED = 3  # exit status


class Watchdog:
    """Watches one rank, on a thread of its own, until it is closed."""

    def __init__(self, logs: Path, seconds: float) -> None:
        self._folder, self._seconds, self._closed = logs / "stalled", seconds, threading.Event()
        self._sign = logs / "alive"  # touched by rank 0
        self._heard = 0, time.monotonic()  # the last change of that file, and when it was seen
        self._rank, self._ranks = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
        if self._rank == 0:
            with suppress(OSError):
                logs.mkdir(parents=True, exist_ok=True)
            remove_own(self._folder, STACKS)  # of an earlier run
        threading.Thread(target=self._look, name="watchdog", daemon=True).start()

    def close(self) -> None:
        self._closed.set()

    def _look(self) -> None:
        old = self._is_asked()  # left by an earlier run, as another node may still see it
        looked = time.monotonic()
        while not self._closed.wait(LOOK_SECONDS):
            paused, looked = time.monotonic() - looked > PAUSE_SECONDS, time.monotonic()
            if paused:
                get_on()
                self._heard = 0, looked
            if self._rank == 0:
                with suppress(OSError):
                    self._sign.touch()
                phase, silent = silence()
                if silent > self._seconds:
                    self._end(f"{phase} made no progress for {silent:.0f} s")
                continue
            asked = self._is_asked()
            if asked and not old:
                self._leave_stacks("at the same time:")
                return
            old = asked
            if self._rank == self._ranks - 1 and (silent := self._silence_of_rank_0()) > self._seconds + ANSWER_SECONDS:
                self._end(f"rank 0 sent no heartbeat for {silent:.0f} s")

    def _is_asked(self) -> bool:
        """Return whether one of the two ranks that watch has found a stall."""
        return any((self._folder / f"rank_{rank}.txt").exists() for rank in (0, self._ranks - 1))

    def _silence_of_rank_0(self) -> float:
        with suppress(OSError):
            changed = self._sign.stat().st_mtime_ns
            if changed != self._heard[0]:
                self._heard = changed, time.monotonic()
        return time.monotonic() - self._heard[1]

    def _leave_stacks(self, words: str) -> None:
        partial = self._folder / f"rank_{self._rank}.partial"
        with partial.open("w") as file:
            print(words, file=file, flush=True)
            faulthandler.dump_traceback(file, all_threads=True)
        partial.rename(partial.with_suffix(".txt"))

    def _end(self, stuck: str) -> None:
        with suppress(OSError):  # a full disk may be the cause
            self._folder.mkdir(parents=True, exist_ok=True)
            self._leave_stacks(stuck)
        began = time.monotonic()
        while (missing := self._missing()) and time.monotonic() - began < ANSWER_SECONDS:
            time.sleep(LOOK_SECONDS / 4)
        who = f"; no answer from rank {', '.join(map(str, missing))}" if missing else ""
        say_last_words(f"{stuck}{who}; stack traces of all ranks are in {self._folder}", "")
        os._exit(STALLED)

    def _missing(self) -> list[int]:
        return [rank for rank in range(self._ranks) if not (self._folder / f"rank_{rank}.txt").exists()]
