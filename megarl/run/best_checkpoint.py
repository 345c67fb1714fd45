"""Which step's evaluation is the best by run.keep_best, and which could be if their missing verdicts were known."""

import math
import re
from collections.abc import Collection, Iterable

from megarl.config.run import AUTO
from megarl.samples.figures import Figure, figure_of
from megarl.types import Metrics

_AUTOMATIC = ("validation/loss", "eval/avg")  # without either, the mean score decides


def best_step(metric: str, rows: Iterable[Metrics], steps: Collection[int]) -> int | None:
    """Return the best of these steps by the verdicts that it has, and the earliest of equals."""
    values = {step: figure.value for step, figure in _merits(metric, rows, steps).items() if figure.value is not None}
    return max(sorted(values), key=values.__getitem__, default=None)


def possibly_best(metric: str, rows: Iterable[Metrics], steps: Collection[int]) -> set[int]:
    """Return those of the steps that are the best for some outcome of the missing verdicts; without any, only one."""
    merits = _merits(metric, rows, steps)
    surest = max(((figure.minimum, -step) for step, figure in merits.items()), default=(0, 0))
    return {step for step, figure in merits.items() if (figure.maximum, -step) >= surest}


def _merits(metric: str, rows: Iterable[Metrics], steps: Collection[int]) -> dict[int, Figure]:
    """Return the figure of each step that has the metric, such that higher is better."""
    if metric == AUTO:  # avg@k doesn't depend on k, which a resume may change
        rows = [{re.sub(r"^eval/avg@\d+", "eval/avg", name): value for name, value in row.items()} for row in rows]
        metric = next((name for name in _AUTOMATIC if any(figure_of(row, name) for row in rows)), "eval/score")
    merits = {}
    for row in rows:
        figure = figure_of(row, metric) if row["step"] in steps else None
        if figure is None or not math.isfinite(figure.value or 0):
            continue
        if metric == "validation/loss":
            figure = Figure(-figure.minimum, -figure.minimum, -figure.minimum)
        merits[int(row["step"])] = figure
    return merits
