"""The reader of a run's metrics.jsonl, which has one JSON object per step."""

from __future__ import annotations

import json
from pathlib import Path
from typing import NamedTuple

from megarl.types import Metrics

METRICS = "metrics.jsonl"


class Line(NamedTuple):
    text: str
    metrics: Metrics | None  # None if the line is damaged, or still being written


def metric_lines(run: Path) -> list[Line]:
    """Return every line of the run's file; none if there is no file yet."""
    file = run / METRICS
    text = file.read_text(encoding="utf-8", errors="replace") if file.is_file() else ""
    return [Line(line, _parse(line)) for line in text.removesuffix("\n").split("\n")] if text else []


def read_metrics(run: Path) -> list[Metrics]:
    """Return the metrics of every recorded step, in the file's order."""
    return [line.metrics for line in metric_lines(run) if line.metrics is not None]


def _parse(line: str) -> Metrics | None:
    try:
        row = json.loads(line)
        return row | {"step": int(row["step"])}
    except (ValueError, KeyError, TypeError, OverflowError):
        return None
