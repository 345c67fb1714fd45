"""One attempt at a run on one rank: its mesh, checkpoints, log, alarms and stop conditions."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from megarl.config import Config
from megarl.data.batching import Update
from megarl.data.prompts import Splits
from megarl.learner.learner import Learner
from megarl.learner.nodes import join_run
from megarl.models.find_checkpoint import step_of
from megarl.monitoring.alarms import Alarms
from megarl.monitoring.logger import RunLog
from megarl.monitoring.profiling import Profiler
from megarl.planner.flops import speed_metrics
from megarl.preflight import check_run
from megarl.run.resume import run_folder
from megarl.run.stopping import Stop
from megarl.runtime.memory import memory_of_ranks
from megarl.types import Metrics, Rollout


@contextmanager
def checked(config: Config, command: str, problems: Splits | None, resume: bool) -> Iterator[Splits]:
    """Provide rank 0's problems. A caller that passes none gets the checks and the folder lock of the command line."""
    if problems is not None or os.environ.get("RANK", "0") != "0":
        yield problems or {}
        return
    problems = check_run(config, command, resume)
    with run_folder(config, command, resume, problems):
        yield problems


class Job:
    """Creating, entering and every method are collective. Leaving raises Stopped after SIGTERM or a time limit."""

    log: RunLog
    stop: Stop
    alarms: Alarms

    def __init__(self, config: Config, resume: bool) -> None:
        self.config = config
        self.mesh, self.store, self.checkpoint = join_run(config, resume)
        self.start = step_of(self.checkpoint) if self.checkpoint else 0
        self.done = self._saved = self.start

    def __enter__(self) -> Job:
        with ExitStack() as held:
            self.stop = held.enter_context(Stop(Path(self.config.run.dir), Path(self.config.model.path), self.mesh))
            self.log = held.enter_context(RunLog(self.config, leads=self.mesh.rank == 0, start=self.start))
            self._held = held.pop_all()
        return self

    def __exit__(self, kind: type[BaseException] | None, *error: object) -> None:
        self._held.__exit__(kind, *error)  # type: ignore[arg-type]
        if kind is None:
            self.mesh.barrier()  # a rank that exits with a status ends the others
            self.mesh.close()
            self.stop.exit()

    def restore(self, learner: Learner) -> None:
        """Load the checkpoint to resume from, if there is one."""
        if self.checkpoint:
            self.log.say(f"resuming from {self.checkpoint}")
            self.store.load(self.checkpoint, learner.stored)

    def steps(self, save: Callable[[], None], profile: Callable[[bool], None] = lambda on: None) -> Iterator[int]:
        """Yield the remaining steps, from 0, until one is to stop; then checkpoint the last complete one.

        `save` writes a checkpoint of step `done`; `profile` switches the engines' profiler.
        """
        self._write = save
        self.log.take_times()
        self.alarms = Alarms(self.config, self.mesh, self.log, settle=partial(self.store.commit, wait=True))
        profiler = Profiler(self.config, self.mesh.rank, profile)
        self.stop.catch_sigterm()  # from here on there may be something to save
        while self.done < self.config.run.steps and not self.stop.reason:
            profiler.begin(self.done + 1)
            yield self.done
        self.log.flush()
        if self._saved < self.done:
            self._save()
        self.store.commit(wait=True)
        profiler.end()
        if self.stop.reason:
            self.log.say(self.stop.message(self.done))

    def is_due(self, every: int) -> bool:
        """Whether something that happens `every` so many steps, and after the last, happens now."""
        return self.done == self.config.run.steps or self.config.run.is_due(self.done, every)

    def checkpoint_if_due(self) -> None:
        if self.is_due(self.config.run.checkpoint_every):
            self._save()

    def record(self, learner: Learner, updates: list[Update], metrics: Metrics, rollout: Rollout | None = None) -> None:
        """End the step: log it, and decide whether another follows."""
        metrics = metrics | memory_of_ranks(self.mesh, learner.lent_bytes) | self.log.take_times()
        self.log.step(self.done, metrics | speed_metrics(learner, updates, metrics["time/update"]), rollout)
        # Commit after the step's record: a resumed run begins after both. The checkpoint takes effect a step later.
        if self._saved == self.done:
            self.log.flush()
        self.store.commit(wait=self._saved < self.done)
        self.stop.after_step(metrics, self.done == self.config.run.steps)

    def _save(self) -> None:
        with self.log.phase("checkpoint"):
            self._write()
        self._saved = self.done
