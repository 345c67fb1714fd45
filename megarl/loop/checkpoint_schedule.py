"""Decide after which steps a run saves a checkpoint: by step, by time, on request, or as its best so far."""

import shlex
import time

from megarl.config.run import RunConfig
from megarl.learner.checkpoints.checkpoint import CheckpointStore
from megarl.learner.mesh import Mesh
from megarl.models.storage.find_checkpoint import complete_checkpoints, step_of
from megarl.monitoring.logger import RunLog
from megarl.monitoring.progress import span
from megarl.run.best_checkpoint import best_step, possibly_best
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import warn_once
from megarl.types import Metrics

QUICK_WRITE_SECONDS = 3.0  # the step after a checkpoint waits for its write until that is so old
_FAR_SECONDS = 4 * 3600  # until a checkpoint


class CheckpointSchedule:
    """Its decisions are collective. Steps are counted as in `Job.done`."""

    def __init__(self, run: RunConfig, mesh: Mesh, store: CheckpointStore, start: int, is_resumed: bool) -> None:
        self._run = run
        self._mesh = mesh
        self._store = store
        self._stage_start = None if is_resumed else start  # it has an evaluation, but no checkpoint in this run
        self._saved_at = 0.0
        self.saved = start  # the step of the latest checkpoint
        self.requested = 0  # the step after which a callback has asked for one
        self.step_seconds = 0.0  # of the latest step

    def note_saved(self, step: int) -> None:
        """Count the time to the next checkpoint from now."""
        self.saved = step
        self._saved_at = time.monotonic()

    def is_due(self, step: int, is_last: bool) -> bool:
        """A checkpoint of a certain step waits for the write before it; one by time is put off instead."""
        run = self._run
        is_regular = run.is_due(step, run.checkpoint_every) or run.is_due(step, run.keep_every)
        if is_last or is_regular or step == self.requested:
            return True
        if not run.checkpoint_minutes or not self._mesh.broadcast(self._is_time_to_save(step)):
            return False
        self._store.commit(grace=QUICK_WRITE_SECONDS)
        return self._store.writing_seconds is None

    def is_best(self, step: int, metrics: Metrics, log: RunLog) -> bool:
        """Return whether this step may beat all checkpoints by run.keep_best. Only rank 0 has the evaluation."""
        metric = self._run.best_metric
        if metric is None:
            return False
        row = metrics | {"step": step}
        is_best = False
        if self._mesh.rank == 0 and possibly_best(metric, [row], [step]):
            steps = {step, self.saved, *map(step_of, complete_checkpoints(self._store.folder))}
            steps = {rival for rival in steps if rival != self._stage_start}
            is_best = step in possibly_best(metric, [*log.recorded(), row], steps)
        return bool(self._mesh.broadcast(is_best))

    def report_best(self, last_step: int, log: RunLog) -> None:
        """At a run's end, say which checkpoint is the best, unless that is the last."""
        metric = self._run.best_metric
        if not metric or self._mesh.rank != 0:
            return
        checkpoints = {step_of(path): path for path in complete_checkpoints(self._store.folder)}
        best = best_step(metric, log.recorded(), checkpoints)
        possible = possibly_best(metric, log.recorded(), checkpoints)
        if len(possible) > 1:
            steps = ", ".join(map(str, sorted(possible)))
            log.say(f"verdicts are missing, so the best checkpoint is one of those of steps {steps}")
        elif best is not None and best != last_step:
            log.say(f"the best checkpoint is not the last: {checkpoints[best]}")

    def _is_time_to_save(self, step: int) -> bool:
        """Not if the write would hold up the next checkpoint of a certain step."""
        seconds = _steps_to_checkpoint(self._run, step) * self.step_seconds + QUICK_WRITE_SECONDS
        is_time = time.monotonic() - self._saved_at >= 60 * self._run.checkpoint_minutes
        return is_time and (self._store.write_seconds or 0.0) <= seconds


def _steps_to_checkpoint(run: RunConfig, done: int) -> int:
    """Return the steps until the next checkpoint of a certain step."""
    ahead = [every - done % every for every in (run.checkpoint_every, run.keep_every) if every]
    return min([run.steps - done, *ahead])


def warn_of_far_checkpoint(run: RunConfig, done: int, metrics: Metrics) -> None:
    steps = _steps_to_checkpoint(run, done)
    seconds = steps * (metrics["time/step"] - metrics.get("time/evaluate", 0.0) - metrics.get("time/checkpoint", 0.0))
    if run.checkpoint_minutes:
        seconds = min(seconds, 60 * run.checkpoint_minutes)
    if steps > 1 and seconds > _FAR_SECONDS:
        warn_once(
            ADVICE,
            f"at this pace the next checkpoint is {span(seconds)} away; to save more often, stop the run with "
            f"Ctrl-C or `touch {shlex.quote(f'{run.dir}/STOP')}`, and add run.checkpoint_minutes=30 --resume",
            "run.checkpoint_minutes",
            topic="far checkpoint",
        )
