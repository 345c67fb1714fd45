"""The rehearsal of sft and dpo: their own loop for three steps, of which the second has the longest rows."""

import shutil
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from dataclasses import replace
from heapq import nlargest
from pathlib import Path

from rich.box import SIMPLE_HEAD
from rich.table import Table

from megarl.commands.rehearsal.diagnosis import PHASE, exhausted, out_of_memory
from megarl.commands.rehearsal.meter import PhaseMeter, PhaseUsage
from megarl.commands.rehearsal.report import projected_bytes
from megarl.commands.rehearsal.trainer import NoStop, highest, worst_case
from megarl.config import Config
from megarl.loop.job import Job
from megarl.loop.offline import load_rows, run_steps
from megarl.loop.preferences import Preferences, dpo_recipe
from megarl.planner.disk import MAKE_ROOM, export_count
from megarl.recipes.published import SFT
from megarl.run.checked_run import CheckedRun
from megarl.run.metrics_file import trained_steps
from megarl.runtime import phases
from megarl.runtime.files import total_size
from megarl.runtime.memory import GIB
from megarl.runtime.messages.log import ADVICE, warning
from megarl.sft import Likelihood
from megarl.types import Metrics, Prompt

STEPS = 3  # optimizer state and NCCL's buffers appear in the first; the last is timed
LONGEST_STEP = 1  # counted from 0
# The loop's name of a phase -> the table's, in its order.
PHASES = {
    "start": "start",
    "reference": "reference",
    "update": "update",
    "validation": "validation",
    "checkpoint": "checkpoint",
    "saving": "checkpoint write",
    "export": "export",
    "restore": "restore",
}


def rehearse_offline(given: Config, checked: CheckedRun | None) -> None:
    """Rehearse a config whose run.dir is a `rehearsal_folder`, and print the report. Collective.

    Raises RehearsalFailed after an OOM.
    """
    short = checked and replace(checked, config=worst_case(checked.config).with_steps(STEPS))
    job = Job(given, short, resume=False, command=given.run.job)
    config = checked.config if checked else given  # of the whole run, which the report is about
    with job, closing(PhaseMeter(job.mesh.device)) as meter:
        job.stop = NoStop(job.log.folder, Path(config.model.path), job.mesh)
        try:
            _run_metered(job, meter)
        except Exception as error:
            words, phase = f"{type(error).__name__}: {error}", meter.failed or meter.current
            if not (memory := exhausted(words)):
                raise
            raise out_of_memory(config, phase, memory, meter.usage[phase], words) from error
        if of_ranks := job.mesh.collect(dict(meter.usage)):
            usage = {name: highest([of_rank[name] for of_rank in of_ranks]) for name in of_ranks[0]}
            job.log.show(_table(usage))
            job.log.say("\n".join([*_conclusions(config, job, usage), "The rehearsal passed."]))


def _run_metered(job: Job, meter: PhaseMeter) -> None:
    @contextmanager
    def metered(name: str) -> Iterator[None]:
        """Each phase is named first: a rank that the kernel kills says nothing."""
        if job.mesh.rank == 0:
            job.log.say(f"phase: {name}")
            (job.log.folder / PHASE).write_text(name)
        with meter.phase(name):
            yield

    def mark(name: str) -> AbstractContextManager[None]:
        return metered(PHASES[name]) if name in PHASES else nullcontext()

    with metered("start"), phases.marked_by(mark):
        train, held_out = load_rows(job, job.data) if job.data else (None, None)
        if train:
            all_rows = (row for rows in train.in_batches() for row in rows)
            train.fixed_steps[LONGEST_STEP] = nlargest(job.config.schedule.prompts_per_step, all_rows, key=_size)
        if job.config.run.job == "dpo":
            learner = run_steps(job, train, held_out, dpo_recipe(job.config), Preferences, is_rehearsal=True)
        else:
            learner = run_steps(job, train, held_out, SFT, Likelihood, is_rehearsal=True)
        with metered("restore"):
            job.checkpoint = job.store.latest()
            job.restore(learner)


def _size(row: Prompt) -> tuple[int, int]:
    """Return a row's images and characters, which stand for its tokens."""
    messages = (*row.turns, *row.reply, *row.rejected)
    outside_messages = (0 if row.turns else len(row.text)) + (0 if row.reply else len(row.answer))
    return len(row.images), outside_messages + len(str(row.tools)) + sum(len(str(message)) for message in messages)


def _table(usage: Mapping[str, PhaseUsage]) -> Table:
    has_gpu = any(phase.gpu for phase in usage.values())
    table = Table(title="Peak GiB", title_justify="left", box=SIMPLE_HEAD)
    table.add_column("phase")
    for title in ("GPU", "host", "seconds") if has_gpu else ("host", "seconds"):
        table.add_column(title, justify="right")
    for name in filter(usage.__contains__, PHASES.values()):
        figures = [usage[name].gpu] if has_gpu else []
        table.add_row(name, *(f"{figure:,.1f}" for figure in (*figures, usage[name].host, usage[name].seconds)))
    return table


def _conclusions(config: Config, job: Job, usage: Mapping[str, PhaseUsage]) -> list[str]:
    steps, folder = trained_steps(job.log.recorded()), job.log.folder
    minutes = _projected_seconds(config, job, usage, steps[-1]) / 60
    duration = f"{minutes / 60:,.1f} hours" if minutes > 120 else f"{minutes:.1f} minutes"
    uses = {use: size for use, size in projected_bytes(config, folder).items() if size}
    free = shutil.disk_usage(folder).free + total_size(folder)
    terms = ", ".join(f"{use} {size / GIB:,.2f}" for use, size in uses.items())
    lines = [
        f"An update takes {steps[LONGEST_STEP]['time/update']:,.1f} s on the {config.schedule.prompts_per_step:,} "
        f"longest rows, and {steps[-1]['time/update']:,.1f} s on those of an ordinary step.",
        f"Duration: {duration} for {config.run.steps:,} ordinary steps.",
        f"Disk: {sum(uses.values()) / GIB:,.2f} GiB ({terms}), of {free / GIB:,.1f} free.",
    ]
    if sum(uses.values()) > free:
        lines.append(warning(ADVICE, f"the run may fill the disk; {MAKE_ROOM}"))
    return lines


def _projected_seconds(config: Config, job: Job, usage: Mapping[str, PhaseUsage], last_step: Metrics) -> float:
    """Return the duration of the config's run, if every step were like the rehearsal's last."""
    assert job.data
    run, took = config.run, {name: usage[name].seconds if name in usage else 0.0 for name in PHASES.values()}
    rows, per_step = job.data.selections["train"].kept.total(), config.schedule.prompts_per_step
    scoring = took["reference"] * min(rows, run.steps * per_step) / min(rows, STEPS * per_step)
    validations = 2 + (run.steps - 1) // (run.evaluate_every or run.steps)
    saves = 1 + (run.steps - 1) // (run.checkpoint_every or run.steps)
    periodic = validations * took["validation"] + saves * took["checkpoint"] + export_count(config) * took["export"]
    return took["start"] + scoring + run.steps * last_step["time/update"] + periodic + took["checkpoint write"]
