"""Ends a run that makes no more progress or has lost a node, and records where every rank stood.

Rank 0 notices every stall, because it waits for whatever engine, worker or other rank is stuck. After too long without
progress it collects all ranks' stack traces in RUN/logs/stalled, and ends the run. A rank without one didn't answer,
for example because its process was stopped. The other ranks watch rank 0 by its heartbeats. If the ranks
are only waiting for samples, they save first.

Whatever could block for ever, such as a hung file system or a frozen first node, is given a time limit.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from megarl.runtime.distributed.heartbeats import Heartbeats, Loss, stacks
from megarl.runtime.distributed.rank import LOST_A_RANK, report_error
from megarl.runtime.distributed.rendezvous import LOST_SECONDS
from megarl.runtime.messages.log import fatal, log
from megarl.runtime.messages.terminal import printable
from megarl.runtime.phases import LOOK_SECONDS, report_progress, silence
from megarl.runtime.storage.io_errors import best_effort
from megarl.runtime.storage.outputs import remove_own
from megarl.runtime.threads import within

ANSWER_SECONDS = 15.0  # for the other ranks' stack traces, for writing them, and for the last words
ENDED_SECONDS = 30.0  # after another rank's process has ended, for a collective or the launcher to end this one
PAUSE_SECONDS = 10.0  # after a longer time between two looks, this process itself was stopped
SAVE_SECONDS = 300.0  # without progress in the save after a stall
STACKS = r"rank_\d+\.(txt|partial)"
STALLED = 3  # exit status


class Watchdog:
    """Watches one rank, on a thread of its own, until it is closed. All ranks of the process group need one."""

    def __init__(self, logs: Path, seconds: float) -> None:
        self._folder, self._seconds, self._closed = logs / "stalled", seconds, threading.Event()
        self._rank, self._ranks = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
        if self._rank == 0:
            with suppress(OSError):
                logs.mkdir(parents=True, exist_ok=True)
            remove_own(self._folder, STACKS)  # of an earlier run
        self.ask_to_save: Callable[[str], bool] = lambda stall: False  # returns whether the ranks have begun to
        self._heartbeats = Heartbeats(self._rank, self._ranks)
        report_progress()  # downloads, the preflight or a standby's wait may have taken longer than `seconds`
        self._thread = threading.Thread(target=self._look, name="watchdog", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        self._thread.join()  # it says goodbye to the other ranks, or is ending this process

    def _look(self) -> None:
        looked, heartbeats = time.monotonic(), self._heartbeats
        while not self._closed.wait(LOOK_SECONDS):
            paused, looked = time.monotonic() - looked > PAUSE_SECONDS, time.monotonic()
            if paused:
                report_progress()
                heartbeats.heard = looked
            heartbeats.beat()
            if heartbeats.loss and (heartbeats.loss.timed_out or not self._closed.wait(ENDED_SECONDS)):
                self._end(_describe(heartbeats.loss), "", LOST_A_RANK)
            phase, silent = silence()
            if self._rank == 0 and silent > self._seconds:
                self._stalled(f"{phase} made no progress for {silent:.0f} s", self._ask_the_others())
            if self._rank and (silent := looked - heartbeats.heard) > self._seconds + ANSWER_SECONDS:
                self._stalled(f"rank 0 sent no heartbeat for {silent:.0f} s", [0])
        heartbeats.close()

    def _ask_the_others(self) -> list[int]:
        """Return the ranks that have sent no stack traces."""
        self._heartbeats.ask_for_stacks()
        deadline = time.monotonic() + ANSWER_SECONDS
        while len(self._heartbeats.stacks) < self._ranks - 1 and time.monotonic() < deadline:
            self._heartbeats.beat()
            time.sleep(LOOK_SECONDS / 4)
        return [rank for rank in range(1, self._ranks) if rank not in self._heartbeats.stacks]

    def _stalled(self, stuck: str, missing: list[int]) -> NoReturn:
        texts = {rank: f"at the same time:\n{text}" for rank, text in self._heartbeats.stacks.items()}
        texts[self._rank] = own = f"{stuck}\n{stacks()}"
        stuck += f"; no answer from rank {', '.join(map(str, missing))}" if missing else ""
        if within(ANSWER_SECONDS, lambda: self._write(texts), otherwise=False):
            stuck += f"; stack traces of all ranks are in {self._folder}"
            if not missing and self.ask_to_save(stuck):
                report_progress()
                while not self._closed.wait(LOOK_SECONDS) and silence()[1] < SAVE_SECONDS:
                    self._heartbeats.beat()
            self._end(stuck, "", STALLED)
        self._end(f"{stuck}; {self._folder} can't be written, so check its file system", own, STALLED)

    def _write(self, texts: dict[int, str]) -> bool:
        with best_effort():  # a full disk may be the cause
            self._folder.mkdir(parents=True, exist_ok=True)
            for rank, text in texts.items():
                (self._folder / f"rank_{rank}.txt").write_text(text)
            return True
        return False

    def _end(self, message: str, details: str, status: int) -> NoReturn:
        def report() -> None:
            report_error(message, details, status)
            if not self._closed.is_set():  # else the run has logged its end
                log(printable(fatal(message)), show=None)

        try:
            within(ANSWER_SECONDS, report, otherwise=None)
        finally:
            os._exit(status)


def _describe(loss: Loss) -> str:
    if loss.timed_out:
        return f"the node of rank {loss.rank}, {loss.host}, has been unreachable for {LOST_SECONDS:.0f} s"
    return f"rank {loss.rank} on {loss.host} has ended"
