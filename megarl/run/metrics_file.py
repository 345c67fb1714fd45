"""The reader of a run's metrics.jsonl, which has one JSON object per step."""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from megarl.runtime.storage.formats.metrics import migrate_first_step, migrate_missing_verdicts
from megarl.runtime.storage.json_lines import intact_records
from megarl.runtime.storage.private_inputs import count_as_input
from megarl.types import Metrics

METRICS = "metrics.jsonl"


class Line(NamedTuple):
    text: str
    metrics: Metrics | None  # None if the line is damaged, or still being written


def metric_lines(run: Path) -> list[Line]:
    """Return every line of the run's file; none if there is no file yet."""
    count_as_input(file := run / METRICS)
    text = file.read_text(encoding="utf-8", errors="replace") if file.is_file() else ""
    lines = [Line(line, _parse(line)) for line in text.removesuffix("\n").split("\n")] if text else []
    if lines and lines[0].metrics:
        lines[0] = Line(lines[0].text, migrate_first_step(run, lines[0].metrics))
    return lines


def read_metrics(run: Path) -> list[Metrics]:
    """Return the metrics of every recorded step, in the file's order."""
    return [line.metrics for line in metric_lines(run) if line.metrics is not None]


def trained_steps(rows: Sequence[Metrics]) -> list[Metrics]:
    """Return a run's rows without the evaluation before training, which has the step that the run starts from."""
    first = rows[0] if rows else {}
    only_evaluates = "time/step" not in first and ("eval/prompts" in first or "validation/loss" in first)
    return [*rows[1:]] if only_evaluates or first.get("step") == 0 else [*rows]


def _parse(line: str) -> Metrics | None:
    rows = intact_records([line], lambda row: migrate_missing_verdicts(row | {"step": int(row["step"])}))
    return rows[0] if rows else None
