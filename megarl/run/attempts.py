"""The record of each attempt at a run, whoever started it, and what follows from them: restarts and goodput.

logs/attempts/003.jsonl        by rank 0: a line when the attempt begins, one for each step, and one if it lives to end
logs/attempts/003.rank_5.txt   why it failed, by each witness that knows: a rank, the watchdog or the launcher

Each file has one writer, since appends of several nodes may overwrite each other on NFS. A record that can't be written
is left out: it is never a reason to end a run.
"""

import json
import math
import os
import socket
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from textwrap import shorten
from typing import Any

from megarl.runtime.messages.log import fatal, log, unwritten, write_log
from megarl.runtime.messages.secrets import redacted
from megarl.runtime.messages.terminal import printable
from megarl.runtime.storage.io_errors import best_effort
from megarl.runtime.storage.json_lines import intact_records
from megarl.runtime.storage.lease import Superseded, fence
from megarl.runtime.storage.outputs import remove_own
from megarl.types import Metrics

FOLDER, OWN_FILES = "logs/attempts", r"\d{3,}\.(jsonl|\w+\.txt)"
LAUNCHER, WATCHDOG = "launcher", "watchdog"  # witnesses that know more than a rank, the better one first
NO_RECORD = "killed, or its first node was lost"
CAUSE_LENGTH = 300


class AttemptLog:
    """Writes the record of a new attempt. For rank 0, before its watchdog starts."""

    def __init__(self, run: Path, start: int, began: float, resumes: bool) -> None:
        """`start`: the step after which it goes on. Unless it `resumes`, earlier attempts were of another run."""
        if not resumes:
            remove_own(run / FOLDER, OWN_FILES)
        self.number = last_attempt(run) + 1
        if self.number > 1 and (stall := _stall(run)):
            note_failure(run, self.number - 1, WATCHDOG, stall)
        self._file = run / FOLDER / f"{self.number:03d}.jsonl"
        self._add(time=began, start=start, host=socket.gethostname(), slurm_job=os.environ.get("SLURM_JOB_ID"))

    def step(self, step: int, metrics: Metrics) -> None:
        seconds = metrics["time/step"] - metrics.get("time/checkpoint", 0.0)
        self._add(step=step, seconds=round(seconds, 3), rollout=round(metrics.get("time/rollout", 0.0), 3))

    def end(self, cause: str, is_pause: bool) -> None:
        """`is_pause`: the user wants no further attempt for now."""
        self._add(cause=shorten(redacted(cause), CAUSE_LENGTH), is_pause=is_pause)

    def _add(self, **record: Any) -> None:
        with best_effort(), suppress(Superseded):
            fence()
            self._file.parent.mkdir(parents=True, exist_ok=True)
            with self._file.open("a") as file:
                file.write(json.dumps({"time": time.time(), **record}) + "\n")


def last_attempt(run: Path) -> int:
    """Return the number of the latest attempt, from 1; 0 if none is recorded."""
    return max(_numbers(run), default=0)


def note_failure(run: Path, attempt: int, witness: str, cause: str) -> None:
    with best_effort():
        file = run / FOLDER / f"{attempt:03d}.{witness}.txt"
        file.write_text(shorten(redacted(cause), CAUSE_LENGTH), encoding="utf-8", errors="replace")


def log_end(run: Path, failure: str = "") -> None:
    """In a launcher: end the run's log with a `failure` that rank 0 doesn't know, or with the signal that ended it."""
    records = _records(run / FOLDER / f"{last_attempt(run):03d}.jsonl")
    if failure or not any("cause" in record for record in records):
        unwritten.clear()  # a launcher's earlier messages would be out of order
        log(printable(fatal(failure) if failure else "ended: interrupted by a signal, without saving"), show=None)
        with best_effort():
            write_log(run)


@dataclass(frozen=True)
class Restart:
    time: float  # Unix time at which the next attempt began
    after_step: int  # the last that the attempt before had finished
    from_step: int  # after which the next went on
    cause: str

    def __str__(self) -> str:
        when = time.strftime("%Y-%m-%d %H:%M", time.localtime(self.time))
        return f"{when}, after step {self.after_step}, from step {self.from_step}: {self.cause}"


@dataclass(frozen=True)
class Attempts:
    restarts: list[Restart] = field(default_factory=list)
    wall_seconds: float = 0.0  # from the first attempt to the last record, without pauses that the user asked for
    goodput: float | None = None  # the share of them that went into steps that were kept
    ended: str | None = None  # why the last attempt did, if that is recorded


def read_attempts(run: Path) -> Attempts:
    """Return the restarts and the goodput of the attempts that are recorded."""
    restarts, wall = list[Restart](), 0.0
    kept: dict[int, float] = {}  # step -> its seconds
    rollouts: dict[int, float] = {}  # step -> seconds of its longest rollout, which the journal saves a later attempt
    step, cause, last = 0, None, None
    for number in (numbers := _numbers(run)):
        records = _records(run / FOLDER / f"{number:03d}.jsonl")
        if not records or "start" not in (first := records[0]):
            continue
        if last:
            restarts.append(Restart(first["time"], step, first["start"], cause or NO_RECORD))
            wall += 0.0 if last.get("is_pause") else max(first["time"] - last["time"], 0.0)  # clocks may differ
        step, last = first["start"], records[-1]
        kept = {earlier: seconds for earlier, seconds in kept.items() if earlier <= step}
        for record in (record for record in records if {"step", "seconds", "rollout"} <= record.keys()):
            step = record["step"]
            rollouts[step] = max(rollouts.get(step, 0.0), record["rollout"])
            kept[step] = record["seconds"] - record["rollout"] + rollouts[step]
        wall += max(last["time"] - first["time"], 0.0)
        cause = _failure(run, number) or (_stall(run) if number == numbers[-1] else None) or last.get("cause")
    return Attempts(restarts, wall, min(sum(kept.values()) / wall, 1.0) if wall else None, cause)


def _numbers(run: Path) -> list[int]:
    return sorted(int(file.stem) for file in (run / FOLDER).glob("[0-9][0-9][0-9]*.jsonl") if file.stem.isdecimal())


def _records(file: Path) -> list[dict[str, Any]]:
    """Return the lines that are whole."""
    with suppress(OSError):
        return intact_records(file.read_bytes().splitlines(), _checked)
    return []


def _checked(record: dict[str, Any]) -> dict[str, Any]:
    numbers = [record.get(name, 0) for name in ("start", "step", "seconds", "rollout")]
    if not (0 <= record["time"] < 1e11 and all(map(math.isfinite, numbers))):
        raise ValueError("a damaged record")
    return record | ({"cause": str(record["cause"])} if "cause" in record else {})


def _failure(run: Path, attempt: int) -> str | None:
    """Return what the best witness says; of the ranks, the first to fail."""
    with suppress(OSError):
        best = [run / FOLDER / f"{attempt:03d}.{witness}.txt" for witness in (LAUNCHER, WATCHDOG)]
        ranks = sorted((run / FOLDER).glob(f"{attempt:03d}.rank_*.txt"), key=lambda file: file.stat().st_mtime_ns)
        for file in filter(Path.is_file, (*best, *ranks)):
            if cause := file.read_text(encoding="utf-8", errors="replace"):
                return cause
    return None


def _stall(run: Path) -> str | None:
    """Return why the watchdog has ended the latest attempt: the line above the stacks of the rank that found it."""
    for file in sorted(run.glob("logs/stalled/rank_*.txt")):
        with suppress(OSError), file.open(errors="replace") as stacks:
            if (line := stacks.readline().strip()) and not line.endswith(":"):
                return line
    return None
