"""What a rehearsal prints: each phase beside the plan, and the whole run's duration and disk use."""

import math
import shutil
from collections.abc import Mapping
from pathlib import Path

from rich.box import SIMPLE_HEAD
from rich.table import Table

from megarl.batches.batching import Plan
from megarl.commands.rehearsal.meter import PhaseUsage
from megarl.commands.rehearsal.plan import PHASES, Hardware, PhasePlan
from megarl.config import Config
from megarl.planner.disk import MAKE_ROOM, Sizes, disk_bytes, evaluation_count, export_count, most_journaled_steps
from megarl.runtime.files import total_size
from megarl.runtime.memory import GIB
from megarl.runtime.messages.log import ADVICE, warning
from megarl.types import Metrics


def phase_table(usage: Mapping[str, PhaseUsage], plan: PhasePlan, hardware: Hardware) -> Table:
    """Leaves out the columns that have no figures on this hardware."""
    columns = {
        "GPU": {name: one.gpu for name, one in usage.items()} if plan.gpu else {},
        "plan": plan.gpu,
        "host": {name: one.host for name, one in usage.items()},
        "plan ": plan.host,
        "seconds": {name: one.seconds for name, one in usage.items()},
        " plan": plan.seconds(),
    }
    columns = {title: figures for title, figures in columns.items() if figures}
    gpu = f"a GPU's {hardware.gpu_gib:.1f} and " if plan.gpu else ""
    table = Table(title=f"Peak GiB, of {gpu}a node's {hardware.host_gib:,.1f}", title_justify="left", box=SIMPLE_HEAD)
    table.add_column("phase")
    for title in columns:
        table.add_column(title.strip(), justify="right")
    for name in filter(usage.__contains__, PHASES):
        table.add_row(name, *(f"{figures[name]:,.1f}" if name in figures else "" for figures in columns.values()))
    return table


def projected_seconds(config: Config, usage: Mapping[str, PhaseUsage], steps: list[Metrics]) -> float:
    """Return the duration of the config's run, if every step were like the rehearsal's last. `steps`: their metrics."""
    run, took = config.run, {name: usage[name].seconds if name in usage else 0.0 for name in PHASES}
    step = _step_seconds(config, usage, steps)
    evaluation = took["evaluation"] + took["weight sync"] * config.engines_sleep
    saves = _times(run.steps, run.checkpoint_every, run.keep_every, _steps_by_time(config, usage, step))
    once = took["start"] + took["checkpoint write"]  # earlier checkpoints are written in the background
    rest = evaluation_count(config) * evaluation + saves * took["checkpoint"] + export_count(config) * took["export"]
    return once + run.steps * step + rest


def _step_seconds(config: Config, usage: Mapping[str, PhaseUsage], steps: list[Metrics]) -> float:
    step = sum(usage[name].seconds for name in ("weight sync", "rollout", "update") if name in usage)
    if config.carries_over:  # the first rollout has sampled a part of the later ones
        return max(step, sum(row["time/step"] for row in steps) / len(steps))
    if config.schedule.max_staleness:  # the last rollout was generated ahead, and hardly waited for
        return max(step, sum(row["time/engines"] for row in steps) / len(steps))
    return step


def _write_steps(usage: Mapping[str, PhaseUsage], step: float) -> int:
    """Return the steps that the write of a checkpoint overlaps."""
    return max(math.ceil(usage["checkpoint write"].seconds / step), 1) if "checkpoint write" in usage else 1


def _steps_by_time(config: Config, usage: Mapping[str, PhaseUsage], step: float) -> int:
    """Return the steps between the checkpoints of run.checkpoint_minutes; 0 without it."""
    minutes = config.run.checkpoint_minutes
    return max(math.ceil(60 * minutes / step), _write_steps(usage, step)) if minutes else 0


def journal_steps(config: Config, usage: Mapping[str, PhaseUsage], steps: list[Metrics], step_bytes: int) -> int:
    """Return the most steps that the journal holds: from one checkpoint until the next is written."""
    step = _step_seconds(config, usage, steps)
    return most_journaled_steps(config, step_bytes, _steps_by_time(config, usage, step), _write_steps(usage, step))


def projected_bytes(config: Config, folder: Path, journal: int = 0) -> dict[str, float]:
    """Return the most that the config's run holds on disk, by the files of a rehearsal in this folder."""

    def largest(*patterns: str) -> int:
        return sum(max((total_size(path) for path in folder.glob(one)), default=0) for one in patterns)

    samples = largest("samples/step_*", "samples/added_*"), largest("samples/eval_*")
    return disk_bytes(config, Sizes(largest("checkpoints/step_*"), largest("hf", "adapter"), *samples, journal))


def conclusions(
    config: Config, usage: Mapping[str, PhaseUsage], steps: list[Metrics], folder: Path, journal_bytes: int = 0
) -> list[str]:
    """`journal_bytes`: of one step."""
    journal = journal_bytes * journal_steps(config, usage, steps, journal_bytes)
    uses, free = projected_bytes(config, folder, journal), shutil.disk_usage(folder).free + total_size(folder)
    minutes = projected_seconds(config, usage, steps) / 60
    duration = f"{minutes / 60:,.1f} hours" if minutes > 120 else f"{minutes:.1f} minutes"
    cache, preemptions = (max(row[f"engines/{name}"] for row in steps) for name in ("kv_cache_max", "preemptions"))
    terms = ", ".join(f"{use} {size / GIB:,.2f}" for use, size in uses.items())
    lines = [
        "Host memory is that of all processes on the node; the planned figure counts only what grows with the model.",
        f"KV cache: up to {cache:.0%} full, and {preemptions:,.0f} preemptions in a step.",
        f"Duration: {duration} for {config.run.steps:,} steps, if every sequence has its maximum length.",
        f"Disk: {sum(uses.values()) / GIB:,.2f} GiB ({terms}), of {free / GIB:,.1f} free.",
    ]
    if sum(uses.values()) > free:
        lines.append(warning(ADVICE, f"the run may fill the disk; {MAKE_ROOM}"))
    return lines


def unfilled(plan: PhasePlan, step: Plan, update: PhaseUsage, hardware: Hardware) -> list[str]:
    """Return what fuller micro-batches would add: sequences of full length leave gaps that shorter ones fill."""
    limit = plan.config.micro_batch_tokens
    if step.fullest > 0.98 * limit or all(len(cuts) <= 1 for ranks in step.updates for cuts in ranks):
        return []
    more = plan.budget.activations * (1 - step.fullest / limit)
    lines = [f"Micro-batches: up to {step.fullest:,} of {limit:,} tokens; full ones add a calculated {more:.1f} GiB."]
    if plan.gpu and update.gpu + more > hardware.gpu_gib:
        safe = max(step.fullest, plan.config.least_micro_batch_tokens)
        lines.append(
            warning(ADVICE, f"shorter responses may fill them and cause an OOM; set learner.micro_batch_tokens={safe}")
        )
    return lines


def _times(steps: int, *periods: int) -> int:
    """Count the steps after which something happens that has these periods (0: never), and happens after the last."""
    return len({steps}.union(*(range(every, steps, every) for every in periods if every)))
