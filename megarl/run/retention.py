"""Which checkpoints stay besides the latest: the best by run.keep_best, every run.keep_every-th, and an incident's.

The best is read from metrics.jsonl, which is on disk before a checkpoint is committed, so it survives any kill. What
earlier settings have kept for good is in checkpoints/kept.json.
"""

import json
import math
import re
from collections.abc import Collection
from pathlib import Path

from megarl.config import Config, RewardConfig
from megarl.config.jobs import OFFLINE_JOBS
from megarl.config.run import AUTO, RunConfig
from megarl.plugins.loader import is_sum, terms
from megarl.run.best_checkpoint import possibly_best
from megarl.run.incidents import spared_for_replay
from megarl.run.metrics_file import read_metrics
from megarl.runtime.files import read_json, write_whole
from megarl.types import Metrics, UserError

# Of the journal, since a checkpoint began. While it is smaller, it keeps ten times the steps.
MOST_STEPS, MOST_BYTES = 50, 2**31
KEPT = "checkpoints/kept.json"


def spared_steps(config: Config, steps: Collection[int]) -> set[int]:
    """Return those of the checkpoints' steps that must not be deleted."""
    run, folder = config.run, Path(config.run.dir)
    spared = {step for step in steps if run.is_due(step, run.keep_every)}
    if run.best_metric:
        rows = read_metrics(folder)
        unrecorded = {*steps} - {int(row["step"]) for row in rows}  # their metrics are lost, and may be the best
        spared |= best_steps(run, rows, steps) | unrecorded
    return spared | kept_for_good(folder, steps) | spared_for_replay(folder, steps)


def best_steps(run: RunConfig, rows: list[Metrics], steps: Collection[int]) -> set[int]:
    """Return those of the steps that run.keep_best keeps: several, if missing verdicts leave the best open."""
    return possibly_best(run.best_metric, rows, steps) if run.best_metric else set()


def keep_for_good(folder: Path, steps: Collection[int]) -> None:
    """Spare these steps' checkpoints from now on, whatever the run's settings become."""
    earlier = read_json(folder / KEPT)["steps"] if (folder / KEPT).exists() else []
    write_whole(folder / KEPT, json.dumps({"steps": sorted({*earlier, *steps})}) + "\n")


def kept_for_good(folder: Path, steps: Collection[int]) -> set[int]:
    """Return those of the steps that `keep_for_good` was given; all of them if its record is damaged."""
    if not (folder / KEPT).exists():
        return set()
    try:
        return {*steps} & {*read_json(folder / KEPT)["steps"]}
    except UserError, LookupError, TypeError:
        return {*steps}


def is_expired_sample(run: RunConfig, name: str, done: int) -> bool:
    """Return whether run.keep_samples lets the file of this name in samples/ go after `done` steps."""
    match = re.fullmatch(r"(?:step|added)_(\d{6,})\.jsonl", name)
    return match is not None and run.keep_samples is not None and int(match[1]) <= done - run.keep_samples


def most_checkpoints(run: RunConfig) -> int:
    """Return how many checkpoints a run may have on disk at a time, with those being written and uploaded."""
    written = math.ceil(run.steps / run.checkpoint_every) if run.checkpoint_every else 1
    written = run.steps if run.checkpoint_minutes else written
    spared = bool(run.best_metric) + (run.keep_every and run.steps // run.keep_every)
    return min(run.keep_checkpoints + 1 + bool(run.mirror), written) + spared


def check_metric(config: Config, command: str, sets: Collection[str]) -> None:
    """Raise UserError unless the run will record run.keep_best. `sets`: the names of its evaluation sets."""
    if command in OFFLINE_JOBS:
        of_job = ["validation/loss", "validation/accuracy"] if command == "dpo" else ["validation/loss"]
        known = of_job if config.data.validation else []
    else:
        tasks = config.of_tasks
        rewards = {name: tasks[name.partition("/")[0] if config.tasks else ""].reward for name in sets}
        groups = {"eval": [*rewards.values()]} | {f"eval/{name}": [rewards[name]] for name in sets if len(sets) > 1}
        known = [f"{group}/{name}" for group, own in groups.items() for name in _measures(config, own)]
    if config.run.keep_best not in (None, AUTO, *known):
        fix = f"use {', '.join(known)}" if known else f"set data.{'validation' if command in OFFLINE_JOBS else 'eval'}"
        raise UserError(f"run.keep_best={config.run.keep_best} is not an evaluation metric of this run; {fix}")


def _measures(config: Config, rewards: list[RewardConfig]) -> list[str]:
    k, names = config.eval.samples_per_prompt, ["score"] if rewards else []
    names += [f"part/{term.replace(':', '.')}" for one in rewards if is_sum(one.name) for term in terms(one.name)]
    return [f"avg@{k}", f"pass@{k}"] * any(one.correct_at is not None for one in rewards) + [*dict.fromkeys(names)]
