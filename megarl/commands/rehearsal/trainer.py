"""The training loop, on a config's worst case and under a meter. Every rank runs this."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from megarl.batch import Credit
from megarl.batches.batching import Update
from megarl.batches.samples import SelectedSamples
from megarl.commands.rehearsal.diagnosis import PHASE, RehearsalFailed, exhausted, out_of_memory
from megarl.commands.rehearsal.meter import PhaseMeter, PhaseUsage
from megarl.commands.rehearsal.plan import Hardware, PhasePlan
from megarl.commands.rehearsal.report import conclusions, phase_table, unfilled
from megarl.commands.rehearsal.sampler import WorstCaseSampler
from megarl.config import Config
from megarl.config.sharing import uncounted_branches
from megarl.loop.job import Job
from megarl.loop.state import TrainState
from megarl.models.family import is_recurrent
from megarl.rollout.engines.replica import RolloutError
from megarl.run.checked_run import CheckedRun
from megarl.run.metrics_file import trained_steps
from megarl.run.stopping import Reason, Stop
from megarl.runtime import phases
from megarl.runtime.processes import had_oom_kill
from megarl.train import Trainer, run_steps
from megarl.types import Metrics, Rollout

STEPS = 2  # optimizer state and NCCL's buffers appear in the first
MARKED = {"weight_sync": "weight sync", "checkpoint": "checkpoint", "saving": "checkpoint write", "export": "export"}


def rehearse(given: Config, checked: CheckedRun | None) -> None:
    """Rehearse a config whose run.dir is a `rehearsal_folder`, and print the report. Collective.

    Raises RehearsalFailed after an OOM, or if an engine has died.
    """
    job = Job(given, checked and replace(checked, config=worst_case(checked.config)), resume=False)
    config = checked.config if checked else given  # of the whole run, which the report is about
    with job, closing(PhaseMeter(job.mesh.device)) as meter:
        job.stop = NoStop(job.log.folder, Path(config.model.path), job.mesh)
        try:
            with RehearsalTrainer(job, meter) as trainer, phases.marked_by(trainer.mark):
                run_steps(job, trainer, resume=False)
        except Exception as error:
            words, phase = f"{type(error).__name__}: {error}", meter.failed or meter.current
            engine_killed = isinstance(error, RehearsalFailed | RolloutError) and had_oom_kill()
            if not (memory := exhausted(words) or ("host" if engine_killed else None)):
                raise
            raise out_of_memory(config, phase, memory, meter.usage[phase], words) from error
        if of_ranks := job.mesh.collect(dict(meter.usage)):
            usage = {name: highest([of[name] for of in of_ranks]) for name in of_ranks[0]}
            hardware, steps = Hardware.of_job(config), trained_steps(job.log.recorded())
            if trainer.sizes:
                config = trainer.sizes.applied_to(config)
            plan = PhasePlan(config, trainer.learner.arch, hardware)
            job.log.show(phase_table(usage, plan, hardware))
            lines = conclusions(config, usage, steps, job.log.folder, trainer.journal_bytes)
            lines += unfilled(plan, trainer.plan, usage["update"], hardware)
            lines += [] if trainer.learner.share_prompts else uncounted_branches(config)
            job.log.say("\n".join([*lines, "The rehearsal passed."]))


def worst_case(config: Config) -> Config:
    """Return the config of a few steps in which happens all that the run ever does, and nothing is published."""
    run = config.run
    periods = (run.checkpoint_every, run.keep_every)
    saves_early = run.best_metric or run.checkpoint_minutes or any(0 < every < run.steps for every in periods)
    batches_in_flight = config.schedule.max_staleness + 1
    changes: dict[str, dict[str, Any]] = {
        "run": {
            "steps": max(STEPS + _tries_trees(config), batches_in_flight),
            "checkpoint_every": int(bool(saves_early)),  # then the second step overlaps the writing
            "export": run.export or run.export_every > 0,
            "on_spike": "warn",
            **dict.fromkeys(("checkpoint_minutes", "keep_every", "export_every", "evaluate_every"), 0),
            **dict.fromkeys(
                ("keep_best", "keep_samples", "init_from", "profile_steps", "prometheus_port", "wandb_project")
            ),
            "mlflow_experiment": None,
        },
        "schedule": {"reference_every": min(config.schedule.reference_every, 1)},
        "critic": {"head_start_steps": 0},
    }
    return config.with_settings(**changes)


def _tries_trees(config: Config) -> bool:
    """Whether one more step shares prefixes in any case: in recurrent layers, either layout may need more memory."""
    return config.learner.share_prompts == "auto" and is_recurrent(config.model.path)


class RehearsalTrainer(Trainer):
    """Measures the trainer's phases, learns from every sample, and restores its last checkpoint before the export."""

    checks_on_any_device = True

    def __init__(self, job: Job, meter: PhaseMeter) -> None:
        self._meter = meter
        super().__init__(job, TrainState(), WorstCaseSampler)
        self.evidence.is_kept = False
        self.log.trends = None  # its responses are all truncated on purpose
        self.callbacks.is_trial = True

    @property
    def journal_bytes(self) -> int:
        """Of one step. For rank 0."""
        assert self.source.controller and isinstance(sampler := self.source.controller.sampler, WorstCaseSampler)
        return max(sampler.journal_bytes.values(), default=0)

    def mark(self, name: str) -> AbstractContextManager[None]:
        return self._phase(MARKED[name]) if name in MARKED else nullcontext()

    def begin(self, resume: bool) -> None:
        with self._phase("start"):
            super().begin(resume)

    def rollout(self, step: int) -> Rollout | None:
        with self._phase("rollout"):
            return super().rollout(step)

    def advantages(self, rollout: Rollout | None) -> SelectedSamples | None:
        kept = super().advantages(rollout)  # with the user's filter and advantage
        if rollout is None or self.config.recipe.objective == "dpo":  # which takes a pair of every group
            return kept
        signs = torch.tensor([2.0 * sample.correct - 1 for group in rollout.groups for sample in group.samples])
        return SelectedSamples(rollout.groups, Credit(keep=signs != 0, advantages=signs.double()))

    def update(self, step: int, rollout: Rollout | None, batch: SelectedSamples | None) -> tuple[Metrics, list[Update]]:
        if self.learner.share_prompts and _tries_trees(self.config):
            self.learner.share_prompts = True if step == STEPS - 1 else "auto"  # the last step's time is reported
        with self._phase("update"):
            return super().update(step, rollout, batch)

    def evaluate(self) -> Metrics:
        if not self.job.done:  # the one after the steps needs more memory
            return {}
        with self._phase("evaluation"):
            return super().evaluate()

    def finish(self) -> None:
        with self._phase("restore"):
            self.job.checkpoint = self.job.store.latest()
            self.job.restore(self.learner)
        self.export()

    @contextmanager
    def _phase(self, name: str) -> Iterator[None]:
        """Each phase is named first: a rank that the kernel kills says nothing."""
        self._announce(name)
        with self._meter.phase(name):
            yield
            for replica in self.source.controller.pool.replicas if self.source.controller else ():
                if replica.last_error:  # a run would restart it, and may meet the same end in every step
                    raise RehearsalFailed(f"in phase {name}, {replica.last_error}")
        if self._meter.current != name:
            self._announce(self._meter.current)

    def _announce(self, name: str) -> None:
        if self.job.mesh.rank == 0:
            self.log.say(f"phase: {name}")
            (self.log.folder / PHASE).write_text(name)


class NoStop(Stop):
    """A rehearsal has nothing to save before SIGTERM or a time limit ends it."""

    def catch_sigterm(self) -> None:
        pass

    def _agree(self, reason: Reason) -> bool:
        return False


def highest(of_ranks: list[PhaseUsage]) -> PhaseUsage:
    return PhaseUsage(max(one.gpu for one in of_ranks), max(one.host for one in of_ranks), of_ranks[0].seconds)
