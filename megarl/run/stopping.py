"""Stopping a run before its last step, with a checkpoint: for a STOP file, a signal, a time limit or an error."""

import _thread
import math
import os
import signal
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import IntEnum
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from megarl.models.storage.find_checkpoint import step_folders
from megarl.runtime.files import is_storage_failure
from megarl.runtime.messages.log import without_alarm
from megarl.runtime.messages.terminal import note
from megarl.runtime.signals import signals_like_sigterm
from megarl.runtime.storage.io_errors import best_effort
from megarl.runtime.storage.lease import Superseded
from megarl.runtime.storage.shared import refresh
from megarl.types import GuardError, Metrics, ServiceDown

if TYPE_CHECKING:
    import torch

STOP_FILES = "MEGARL_STOP_FILES"  # more files that count like RUN/STOP, one per line
END_TIME = "SLURM_JOB_END_TIME"
TIME_IS_UP, TERMINATED = 75, 130  # exit statuses; 75 is EX_TEMPFAIL
RECENT_STEPS = 10  # the slowest of them predicts the next
STEP_FACTOR, SAVE_FACTOR = 1.25, 2.0  # safety factors on measured times; a trial of the disk hashes nothing
EXIT_SECONDS = 30.0  # for all processes to end and the job to be requeued
# If the disk couldn't be measured: weights and Adam moments are 7 times a bf16 model, written at 500 MB/s.
SECONDS_PER_MODEL_BYTE = 7 / 500e6
SAVING = "saving before the run stops; a second Ctrl-C quits at once"
_signals: list[int] = []  # not an Event, whose lock a second signal could deadlock on


class Reason(IntEnum):
    """Why a run stops. The highest reason of any rank counts."""

    NONE = 0
    FILE = 1
    TIME_LIMIT = 2
    SIGTERM = 3  # or another signal that counts like it
    OUTAGE = 4
    CTRL_C = 5
    ERROR = 6


class Stopped(Exception):  # noqa: N818
    """The run has saved and is to be resumed. It has said so; the command exits with `status`."""

    def __init__(self, status: int) -> None:
        super().__init__(f"stopped with status {status}")
        self.status = status


class Interrupted(KeyboardInterrupt):
    """The run has saved after Ctrl-C, and has said so. Unlike Stopped, this also ends a program's loop over runs."""


class Ranks(Protocol):
    """The part of the learner's mesh that is needed here."""

    rank: int

    def max(self, values: torch.Tensor) -> torch.Tensor: ...


class Stop:
    """Decides, alike on all ranks, when the loop stops. Use as a context manager."""

    def __init__(self, run: Path, model: Path, ranks: Ranks) -> None:
        self.reason = Reason.NONE
        self._files, self._ranks = stop_files(run), ranks
        self._budget = TimeBudget(run / "checkpoints", model) if ranks.rank == 0 else None
        self._handlers: dict[int, Any] = {}  # signal -> its earlier handler
        self._outage = ""
        self._signal_number: int = signal.SIGTERM  # the one that counts as Reason.SIGTERM
        self.error: Exception | None = None  # this rank's first, which it raises once the run has saved
        self.defers_errors = False  # while there may be steps to save

    @property
    def has_time_limit(self) -> bool:
        """Only rank 0 knows it."""
        return self._budget is not None and self._budget.is_limited

    def catch_sigterm(self) -> None:
        """Take the stop signals as a request to save, and defer errors. Until this call, both end the run at once."""
        self.defers_errors = True
        if threading.current_thread() is not threading.main_thread():
            return
        for number in signals_like_sigterm():
            self._handlers[number] = signal.signal(number, lambda number, _: _signals.append(number))
        if signal.getsignal(signal.SIGQUIT) == signal.SIG_DFL:
            self._handlers[signal.SIGQUIT] = signal.signal(signal.SIGQUIT, signal.default_int_handler)
        if signal.getsignal(signal.SIGINT) is signal.default_int_handler:  # neither ignored nor the caller's own
            self._handlers[signal.SIGINT] = signal.signal(signal.SIGINT, _on_ctrl_c)

    def for_outage(self, outage: str) -> None:
        """Stop because a service stays down. Call this on all ranks."""
        self.reason, self._outage = Reason.OUTAGE, outage

    def for_error(self, error: Exception) -> None:
        """Stop because of an error outside the learner, of which the other ranks learn at the next `now`.

        Raises it at once if nothing can be saved, or if a guard has found wrong results: they may be the learner's.
        """
        is_in_doubt = isinstance(error, GuardError) and error.is_final
        if not self.defers_errors or is_in_doubt or isinstance(error, Superseded) or is_storage_failure(error):
            raise error
        if not self.error and not _signals:  # a signal to the whole job may have caused it
            self.error = error

    @contextmanager
    def on_error(self) -> Iterator[None]:
        """Leave the block, which must not be collective, at an error, and stop `for_error`."""
        try:
            yield
        except Exception as error:
            self.for_error(error)

    def now(self) -> bool:
        """Return whether to save without waiting for the engines. Collective."""
        late = self._budget is not None and not self._budget.fits_update()
        return self._agree(Reason.TIME_LIMIT if late else Reason.NONE)

    def after_step(
        self, metrics: Metrics, last: bool, write: float | None = None, writing: float | None = None
    ) -> bool:
        """Return whether to stop instead of going on to the next step, or after the `last` to the export. Collective.

        `metrics` has this step's times. In seconds, `write` is what a checkpoint's write was measured to take, and
        `writing` the age of one that is under way.
        """
        reason = Reason.NONE
        if self._budget:
            self._budget.record(metrics, write, writing)
            if not last and any(refresh(file).exists() for file in self._files):
                reason = Reason.FILE
            elif not (self._budget.fits_update() if last else self._budget.fits_step()):
                reason = Reason.TIME_LIMIT
        return self._agree(reason)

    def message(self, done: int) -> str:
        """Return why the run has stopped after step `done`."""
        if self.reason is Reason.FILE:
            file = next((file for file in self._files if file.exists()), self._files[0])
            return f"stopped by {file} after step {done}; remove it and continue with --resume"
        if self.reason is Reason.OUTAGE:
            saved = f"stopped after step {done}{', which is saved' * bool(done)}"
            return f"{self._outage}; {saved}: continue with --resume once the service is back"
        cause = "stopped before the job's time limit" if self.reason is Reason.TIME_LIMIT else self.cause
        return f"{cause} after step {done}{', which is saved' * bool(done)}; continue with --resume"

    @property
    def is_pause(self) -> bool:
        """Whether the user wants no further attempt for now."""
        return self.reason <= Reason.FILE or self.reason is Reason.CTRL_C

    @property
    def cause(self) -> str:
        """Why a run that hasn't failed has ended."""
        return {
            Reason.NONE: "finished",
            Reason.FILE: "stopped by a STOP file",
            Reason.TIME_LIMIT: "stopped before the time limit",
            Reason.SIGTERM: f"stopped by {signal.Signals(self._signal_number).name}",
            Reason.OUTAGE: f"stopped because {self._outage}",
            Reason.CTRL_C: "stopped by Ctrl-C",
            Reason.ERROR: "stopped by an error",
        }[self.reason]

    def exit(self, done: int = 0) -> None:
        """Raise Stopped, Interrupted or ServiceDown, unless a STOP file is the reason: no scheduler should restart such
        a run."""
        if self.reason is Reason.CTRL_C or signal.SIGINT in _signals:  # it may have come during the final export
            raise Interrupted
        if self.reason is Reason.OUTAGE:
            raise ServiceDown(self.message(done))
        if self.reason > Reason.FILE:
            raise Stopped(TERMINATED if self.reason is Reason.SIGTERM else TIME_IS_UP)

    def _agree(self, reason: Reason) -> bool:
        import torch  # the command line imports this module before it needs torch

        if _signals:
            reason = Reason.CTRL_C if signal.SIGINT in _signals else Reason.SIGTERM
        reason = Reason.ERROR if self.error else max(self.reason, reason)
        agreed = self._ranks.max(torch.tensor([int(reason), _signals[0] if _signals else 0])).tolist()
        self.reason, self._signal_number = Reason(agreed[0]), agreed[1] or signal.SIGTERM
        return self.reason is not Reason.NONE

    def __enter__(self) -> Stop:
        _signals.clear()
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._handlers.items():
            if handler is not None:
                signal.signal(number, handler)


def _on_ctrl_c(number: int, _: object) -> None:
    if number in _signals:
        raise KeyboardInterrupt
    _signals.append(number)
    if os.environ.get("LOCAL_RANK", "0") == "0":
        _thread.start_new_thread(note, (SAVING,))  # this thread may be inside a print, or hold a lock of `threading`


class TimeBudget:
    """What still fits into a Slurm job, by the measured times of steps and saves.

    Everything fits until a step is done: a job that stopped earlier would be requeued forever without progress.
    """

    def __init__(self, checkpoints: Path, model: Path) -> None:
        self._checkpoints, self._end = checkpoints, job_end()
        self._steps: deque[Metrics] = deque(maxlen=RECENT_STEPS)
        size = sum(file.stat().st_size for file in model.glob("*.safetensors"))
        self._guess = size * SECONDS_PER_MODEL_BYTE
        self._blocked = self._save = 0.0  # seconds that a save has blocked the loop, and that all of it takes
        self._written = 0.0  # when the write that is under way should end; another can't begin before

    @property
    def is_limited(self) -> bool:
        return self._end < math.inf

    def record(self, metrics: Metrics, write: float | None = None, writing: float | None = None) -> None:
        self._steps.append(metrics)
        self._blocked = max(self._blocked, metrics.get("time/checkpoint", 0.0))
        if self.is_limited:
            measured = max(write_seconds(self._checkpoints) or 0.0, write or 0.0) or self._guess
            self._save = max(self._blocked, measured, writing or 0.0)
            self._written = 0.0 if writing is None else time.time() - writing + SAVE_FACTOR * self._save

    def fits_step(self) -> bool:
        """Return whether another step and a save fit."""
        return self._fits("time/evaluate", "time/checkpoint")

    def fits_update(self) -> bool:
        """Return whether the learner's part of a step and a save fit."""
        return self._fits("time/evaluate", "time/checkpoint", "time/rollout")

    def _fits(self, *without: str) -> bool:
        if not self._steps:
            return True
        work = max(step["time/step"] - sum(step.get(name, 0.0) for name in without) for step in self._steps)
        needed = max(STEP_FACTOR * work, self._written - time.time()) + SAVE_FACTOR * self._save + EXIT_SECONDS
        if time.time() + needed > self._end:  # the limit may have been extended
            self._end = ask_slurm() or self._end
        return time.time() + needed <= self._end


def write_seconds(checkpoints: Path) -> float | None:
    """Return how long the newest checkpoint took to write, also in an earlier job; None if there is none.

    Saves run in the background, so this is the time from the checkpoint's first file to its last shard.
    """
    with best_effort(), suppress(IndexError, ValueError):
        newest = step_folders(checkpoints)[-1]
        last = max(shard.stat().st_mtime for shard in newest.rglob("*.distcp"))
        return max(last - (newest / "state.json").stat().st_mtime, 0.0)
    return None


def job_end() -> float:
    """Return the Unix time at which Slurm ends this job; infinity without Slurm or without a limit."""
    given = os.environ.get(END_TIME, "")  # since Slurm 23.02; a container may have this, but no squeue
    return float(given) if given.isdecimal() and int(given) else ask_slurm() or math.inf


def ask_slurm() -> float | None:
    job = os.environ.get("SLURM_JOB_ID", "")
    if task := os.environ.get("SLURM_ARRAY_TASK_ID"):  # one task's job id is also that of the whole array
        job = f"{os.environ.get('SLURM_ARRAY_JOB_ID', job)}_{task}"
    if not job:
        return None
    command, variables = ["squeue", "--noheader", f"--jobs={job}", "--format=%e"], {"SLURM_TIME_FORMAT": "%s"}
    with suppress(OSError, ValueError, subprocess.TimeoutExpired):  # no squeue, or no limit
        return float(int(subprocess.run(command, env=os.environ | variables, capture_output=True, timeout=10).stdout))
    return None


def stop_files(folder: Path) -> list[Path]:
    """Return the files that ask the run or study in `folder` to stop."""
    return [folder / "STOP", *map(Path, os.environ.get(STOP_FILES, "").splitlines())]


def calm_while_stopping(say: Callable[[str], object]) -> Callable[[str], object]:
    """Return `say` for messages about other processes. A stop signal may have ended those, which is no alarm."""
    return lambda text: say(without_alarm(text, "while stopping") if _signals else text)


def got_sigterm() -> bool:
    """Return whether this rank has been sent a stop signal. Slurm or the terminal sends it to other processes too,
    so results that arrive afterwards can't be trusted."""
    return bool(_signals)
