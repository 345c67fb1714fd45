"""What a resume does about the settings that its user has changed."""

import json
from pathlib import Path
from typing import Any

from megarl.config import Config
from megarl.models.storage.find_checkpoint import complete_checkpoints, step_of
from megarl.run.metrics_file import read_metrics
from megarl.run.retention import best_steps, keep_for_good
from megarl.runtime.messages.terminal import note, shortened


def announce_changes(changes: list[tuple[str, Any, Any]]) -> None:
    """Print each (key, value now, value before)."""
    for key, now, before in changes:
        if key != "run.dir":
            note(f"{key} changes from {_shown(before)} to {_shown(now)}", key)


def keep_promised_checkpoints(config: Config, before: Config) -> None:
    """Record which checkpoints the run's earlier settings have kept, where its new ones would let them go."""
    run, old = config.run, before.run
    folder = Path(run.dir)
    rows, steps = read_metrics(folder), [*map(step_of, complete_checkpoints(folder / "checkpoints"))]
    kept: set[int] = set()
    if old.keep_every and old.keep_every != run.keep_every:
        last = max([0, *steps, *(int(row["step"]) for row in rows)])  # some may be only in the mirror
        kept.update(range(old.keep_every, last + 1, old.keep_every))
    if old.best_metric != run.best_metric and run.keep_best:
        kept |= best_steps(old, rows, steps)
    if kept:
        keep_for_good(folder, kept)


def _shown(value: Any) -> str:
    return shortened(value if isinstance(value, str) else json.dumps(value, default=str), 200)
