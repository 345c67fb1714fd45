"""An evaluation's figure with the range that missing verdicts leave open: as metrics, and as text."""

import math
import re
from dataclasses import dataclass

from megarl.types import Metrics

MISSING, ABSTENTIONS = "missing_verdicts", "abstentions"  # the last parts of the names of the metrics that count them
_ACCURACY = re.compile(r"(.*)/(?:avg|pass|maj)@\d+")
_SCORE = re.compile(r"(eval(?:/.+?)??)/(?:score|part/.+)")


@dataclass(frozen=True)
class Figure:
    """A result over the samples that have a verdict, and its least and greatest value if the others had one too."""

    value: float | None  # None: no sample has a verdict
    minimum: float
    maximum: float

    @property
    def is_exact(self) -> bool:
        return self.minimum == self.maximum == self.value

    def as_metrics(self, name: str) -> Metrics:
        metrics = {} if self.value is None else {name: self.value}
        return metrics if self.is_exact else metrics | {f"{name}/min": self.minimum, f"{name}/max": self.maximum}

    def __str__(self) -> str:
        value = "?" if self.value is None else f"{self.value:.3f}"
        if self.is_exact:
            return value
        if math.isinf(self.maximum):
            return f"{value} (incomplete)"
        return f"{value} ({self.minimum:.3f} to {self.maximum:.3f} possible)"


def figure_of(metrics: Metrics, name: str) -> Figure | None:
    """Return the figure that a step's metrics have under this name. A missing score could be any number."""
    value = metrics.get(name)
    if f"{name}/min" in metrics:
        return Figure(value, metrics[f"{name}/min"], metrics[f"{name}/max"])
    if (score := _SCORE.fullmatch(name)) and metrics.get(f"{score[1]}/{MISSING}"):
        return Figure(value, -math.inf, math.inf)
    return None if value is None else Figure(value, value, value)


def accuracy_names(metrics: Metrics) -> list[str]:
    """Return the names of an evaluation's avg@k, pass@k and maj@k, also of those that have only a range."""
    names = dict.fromkeys(name.removesuffix("/min") for name in metrics)
    return [name for name in names if name.startswith("eval/") and _ACCURACY.fullmatch(name)]


def left_out(missing: float, abstentions: float) -> str:
    """Say which samples a figure leaves out; empty if it has all."""
    counts = {"missing verdicts": missing, "abstentions": abstentions}
    return ", ".join(f"{name}: {count:,.0f}" for name, count in counts.items() if count)


def left_out_of(metrics: Metrics) -> str:
    """`left_out` of the evaluation among a step's metrics."""
    return left_out(metrics.get(f"eval/{MISSING}", 0), metrics.get(f"eval/{ABSTENTIONS}", 0))


def with_left_out(metrics: Metrics, name: str) -> str:
    """Return a figure of a step's evaluation as text, with the samples that it leaves out."""
    figure, counts = figure_of(metrics, name), left_out_of(metrics)
    return f"{figure} [{counts}]" if counts else str(figure)
