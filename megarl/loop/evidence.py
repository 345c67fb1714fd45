"""Keeps what `megarl replay` needs to repeat a step that went wrong."""

import math
import os
import shlex
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from megarl.batches.batching import Update
from megarl.learner.checks.mismatch_limits import MismatchError
from megarl.learner.trainable import Diverged
from megarl.loop.checkpoint_schedule import QUICK_WRITE_SECONDS
from megarl.loop.job import Job
from megarl.models.storage.find_checkpoint import latest_checkpoint, step_of
from megarl.monitoring.alarms import Spike
from megarl.monitoring.baseline import MOVEMENT, WINDOW
from megarl.rollout import journal
from megarl.rollout.graded import files_of, write_graded
from megarl.rollout.selection import journaled_arguments
from megarl.rollout.source import RolloutSource
from megarl.run.incidents import Incident, incidents_of
from megarl.run.metrics_file import trained_steps
from megarl.runtime.phases import report_progress
from megarl.types import Metrics, Rollout


class Evidence:
    """Every method is collective. Only rank 0 has the rollout."""

    def __init__(self, job: Job, source: RolloutSource) -> None:
        self._job, self._source = job, source
        self.is_kept = True

    def keep(self, rollout: Rollout | None, what: str, metrics: Metrics | None = None, spare: bool = True) -> str:
        """Keep the step after `job.done`, with its metrics so far. Return the end of a message: the command that
        replays it, or nothing if that can't be done. `spare`: whether it is worth a checkpoint's disk space."""
        self._job.store.commit(grace=QUICK_WRITE_SECONDS)
        words = ""
        if rollout and self.is_kept:
            try:
                words = self._write(rollout, what, metrics or {}, spare)
            except OSError as error:
                self._job.log.say(f"step {self._job.done + 1} isn't kept for megarl replay: {error.strerror}")
        return self._job.mesh.broadcast(words)

    def confirm(self, what: str) -> None:
        """The step that was just kept is worth its checkpoint after all, for this reason."""
        job = self._job
        for incident in incidents_of(job.log.folder) if job.mesh.rank == 0 else ():
            if incident.step == job.done + 1:
                with suppress(OSError):
                    replace(incident, what=what, spares_checkpoint=True).write(job.log.folder)
        job.mesh.barrier()  # another rank's end would end this one

    @contextmanager
    def kept_on_error(self, rollout: Rollout | None, metrics: Metrics | None = None) -> Iterator[None]:
        """Keep the step if the block ends the run for NaN, a spike or a mismatch, as it does on all ranks or none."""
        try:
            yield
        except (Diverged, Spike, MismatchError) as error:
            self._job.store.commit(wait=True)
            own = isinstance(error, Diverged) and self._job.config.recipe.token_objective
            hint = f"; the gradient is that of recipe.token_objective={own}" if own else ""
            raise type(error)(f"{error}{hint}{self.keep(rollout, str(error), metrics)}") from None

    def _write(self, rollout: Rollout, what: str, metrics: Metrics, spare: bool) -> str:
        job, run, step = self._job, self._job.log.folder, self._job.done
        assert self._source.controller
        self._source.controller.sampler.flush()
        checkpoint = latest_checkpoint(run / "checkpoints")
        start = step_of(checkpoint) if checkpoint else job.start
        files = [file for earlier in range(start, step) for file in files_of(run / journal.FOLDER, earlier)]
        files += files_of(run / journal.FOLDER, step)[1:] if rollout.groups else ()
        if not all(file.is_file() for file in files):
            job.log.say(
                f"step {step + 1} can't be replayed: the journal lacks some steps since the last checkpoint; it keeps "
                f"them all with run.checkpoint_minutes, or a run.checkpoint_every below {journal.MOST_STEPS}"
            )
            return ""
        rows = [
            row if row["step"] > start - WINDOW else {name: row[name] for name in MOVEMENT if name in row}
            for row in trained_steps(job.log.recorded())
        ]
        rows += [metrics | {"step": step + 1}] if metrics else []
        incident = Incident(step + 1, start if checkpoint else 0, start + 1, what, job.config.run.on_spike, spare, rows)
        incident.remove(run)
        incident.folder(run).mkdir(parents=True, exist_ok=True)
        try:
            for file in files:
                _link(file, incident.folder(run) / file.name)
                report_progress()
            write_graded(incident.folder(run), step, rollout, journaled_arguments(job.config.recipe))
            incident.write(run)
        except OSError:
            incident.remove(run)
            raise
        return f"; to find the cause: megarl replay {shlex.quote(str(run))} --step {step + 1}"


def unusual(metrics: Metrics, updates: list[Update]) -> str:
    """Return what is worth a replay in a step that the run goes on from; nothing if it is healthy."""
    if not all(math.isfinite(norm) for update in updates for norm in (update.grad_norm, update.value_grad_norm or 0)):
        return "a NaN or Inf gradient, whose update was skipped"
    return "a spike" if metrics["alarms/spikes"] else ""


def _link(file: Path, link: Path) -> None:
    try:
        os.link(file, link)
    except OSError:  # a file system without hard links
        shutil.copyfile(file, link)
