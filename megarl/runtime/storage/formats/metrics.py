"""The rows of a run's metrics.jsonl."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from megarl.runtime.files import read_json
from megarl.types import UserError


def migrate_first_step(folder: Path, metrics: dict[str, Any]) -> dict[str, Any]:
    """Return a run's first row of metrics. A stage recorded the evaluation that it began with as step 0."""
    if metrics["step"] == 0 and (folder / "origin.json").is_file():
        with suppress(UserError, LookupError):  # the file may be the user's
            return metrics | {"step": int(read_json(folder / "origin.json")["step"])}
    return metrics


def migrate_missing_verdicts(metrics: dict[str, Any]) -> dict[str, Any]:
    """Return a row of metrics with the ranges of its evaluation. Up to format 6, a missing verdict counted as wrong.

    Only the share of such samples was recorded, so the ranges may be wider than today's.
    """
    if not metrics.get("eval/undecided") or "eval/missing_verdicts" in metrics:
        return metrics
    metrics = dict(metrics)
    k = next((int(name.partition("@")[2]) for name in metrics if re.fullmatch(r"eval/avg@\d+", name)), 1)
    for of_set in [name.removesuffix("/undecided") for name in metrics if re.fullmatch("eval/(.+/)?undecided", name)]:
        if not (share := metrics[f"{of_set}/undecided"]):
            continue
        metrics[f"{of_set}/missing_verdicts"] = max(1, round(share * metrics.get(f"{of_set}/prompts", 0) * k))
        for figure, most_gain in (("avg", share), ("pass", share * k), ("maj", share * k)):
            if (name := f"{of_set}/{figure}@{k}") in metrics:
                metrics |= {f"{name}/min": metrics[name], f"{name}/max": min(1.0, metrics[name] + most_gain)}
        if share == 1:  # its figures were 0
            unmeasured = rf"{re.escape(of_set)}/(\w+@\d+|score|part/.+)"
            metrics = {name: value for name, value in metrics.items() if not re.fullmatch(unmeasured, name)}
    return metrics
