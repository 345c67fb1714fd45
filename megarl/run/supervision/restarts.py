"""Whether another attempt follows a failure. The first node decides, for all."""

import time
from contextlib import suppress
from pathlib import Path

from megarl.models.storage.find_checkpoint import complete_checkpoints, step_of
from megarl.run.attempts import LAUNCHER, last_attempt, log_end, note_failure
from megarl.run.metrics_file import read_metrics, trained_steps
from megarl.run.stopping import TERMINATED, TIME_IS_UP, ask_slurm, job_end, stop_files, write_seconds
from megarl.runtime.distributed.outcomes import Claim, Outcome
from megarl.runtime.distributed.rendezvous import LOST_SECONDS
from megarl.runtime.storage.io_errors import StorageError
from megarl.runtime.threads import within

UNAVAILABLE = 69  # exit status, EX_UNAVAILABLE: the run can continue, but not in this allocation
# With less time left in a Slurm job, the start might outlast it, and a job that times out isn't requeued.
LAST_SECONDS, LAST_SHARE = 1800.0, 0.25
PASSES = 4  # over a checkpoint, in addition: verify and load one, then write and hash the next
RECENT_STEPS = 5  # a restart needs time for the longest of them, too: its first step is never interrupted
READ_SECONDS = 900.0  # for the run folder: long enough for a file server's failover


class Restarts:
    """Allows `most` restarts in a row without progress: a later checkpoint, or a step that no attempt had reached."""

    def __init__(self, most: int) -> None:
        self.run_folder: Path | None = None  # once an attempt of this launch has begun or resumed the run there
        self._most, self._in_a_row, self._began = most, 0, time.time()
        self._furthest: tuple[int, ...] = (0, 0)

    def record(self, claim: Claim, end: Outcome) -> None:
        """An attempt has come as far as to begin or resume the run. Add why it failed to the run's records."""
        folder = self.run_folder = Path(claim.folder)

        def note() -> None:
            number, latest = claim.earlier_attempt + 1, last_attempt(folder)  # a later one is another job's
            if number <= latest and not end.is_final:  # the ranks record the others themselves
                note_failure(folder, number, LAUNCHER, end.cause)
            if number == latest:
                log_end(folder, "" if end.status == TERMINATED else end.cause)

        if end.status not in (0, TIME_IS_UP):
            within(LOST_SECONDS, note, otherwise=None)

    def refusal(self, failure: Outcome) -> Outcome | None:
        """Return how the launch ends, with the reason if there is any to tell; None if it restarts."""
        if failure.is_final or not self._most:
            return failure._replace(cause=failure.cause * (failure.status == UNAVAILABLE))
        if not (found := within(READ_SECONDS, self._look, otherwise=None)):
            return Outcome(UNAVAILABLE, f"{failure.cause}; {self.run_folder} hangs, so no restart follows", True)
        saved, done, seconds, is_stopped = found
        if (furthest := tuple(map(max, (saved, done), self._furthest, strict=True))) != self._furthest:
            self._furthest, self._in_a_row = furthest, 0
        if is_stopped:
            return Outcome(UNAVAILABLE, f"{failure.cause}; a stop was requested, so no restart follows", True)
        end = ask_slurm() or job_end()
        if end - time.time() < min(LAST_SECONDS, LAST_SHARE * (end - self._began)) + seconds:
            return Outcome(UNAVAILABLE, f"{failure.cause}; the job's time limit is too near for a restart", True)
        if self._in_a_row == self._most:
            return Outcome(
                failure.status, f"{failure.cause}; MAX_RESTARTS={self._most} restarts made no progress", True
            )
        self._in_a_row += 1
        return None

    def _look(self) -> tuple[int, int, float, bool]:
        """Return the run's last saved step, its last finished one, the time of a step with its checkpoints, and whether
        it is to stop."""
        with suppress(OSError, StorageError):
            if folder := self.run_folder:
                saved = max(map(step_of, complete_checkpoints(folder / "checkpoints")), default=0)
                rows = trained_steps(read_metrics(folder))
                done = max((int(row["step"]) for row in rows), default=0)
                seconds = max((row.get("time/step", 0.0) for row in rows[-RECENT_STEPS:]), default=0.0)
                seconds += PASSES * (write_seconds(folder / "checkpoints") or 0.0)
                return saved, done, seconds, any(file.exists() for file in stop_files(folder))
        return 0, 0, 0.0, False
