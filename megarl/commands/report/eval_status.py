"""megarl status of an evaluation's folder."""

import shlex
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from megarl.runtime.files import read_json
from megarl.runtime.storage.records import config_file
from megarl.samples.figures import ABSTENTIONS, MISSING, Figure, figure_of, left_out
from megarl.samples.reader import evaluation_file, read_samples
from megarl.types import Metrics
from megarl.workers.services.waits import read_waits


@dataclass(frozen=True)
class EvalStatus:
    folder: str
    state: str  # running, finished, dead, or unknown (neither lease nor flock tells)
    problems: int  # that are evaluated
    results: dict[str, Metrics]  # set -> its figures, named as a run's metrics, once finished
    go_on: str | None  # the command that resumes the evaluation
    waits_for: list[str] = field(default_factory=list)  # services

    def sentences(self) -> Iterator[tuple[str, str]]:
        yield "evaluation", f"{self.folder}: {self.state}"
        yield "problems", f"{self.problems}{'' if self.state == 'finished' else ' so far'}"
        for service in self.waits_for:
            yield "waits for", service
        for name, results in self.results.items():
            yield "result", f"{name}: {_in_short(results)}"
        if self.go_on:
            yield "resume", self.go_on


def evaluation_facts(folder: Path) -> list[str]:
    """Return the number of an evaluation's problems and, once it has finished, a line of results for each set."""
    sentences = read_eval_status(folder, "unknown").sentences()
    return [f"{label}: {text}" if label == "problems" else text for label, text in sentences if label != "evaluation"]


def read_eval_status(folder: Path, state: str) -> EvalStatus:
    """`state`: what the folder's lock says. Raises UserError if eval.json is damaged."""
    file, summary = evaluation_file(folder), folder / "eval.json"
    problems = sum(row.sample == 0 for row in read_samples(file)) if file.path.is_file() else 0
    if state == "running" or not summary.is_file():
        again = shlex.join(["megarl", "eval", str(config_file(folder))]) if state == "dead" else None
        return EvalStatus(str(folder), state, problems, {}, again, read_waits(folder) if state == "running" else [])
    results = {name: _metrics_of(of_set) for name, of_set in read_json(summary).get("sets", {}).items()}
    return EvalStatus(str(folder), "finished", problems, results, None)


def _metrics_of(of_set: dict[str, Any]) -> Metrics:
    """Return a set's accuracies, its score if that differs from them, and what they leave out."""
    metrics = Metrics()
    for name, estimate in of_set.items():
        if "@" in name:
            value = estimate["value"]
            metrics |= Figure(value, estimate.get("min", value), estimate.get("max", value)).as_metrics(name)
    accuracy = next((estimate["value"] for name, estimate in of_set.items() if name.startswith("avg@")), None)
    if of_set.get("score") is not None and (accuracy is None or abs(of_set["score"] - accuracy) > 1e-9):
        metrics["score"] = of_set["score"]
    return metrics | {name: of_set[name] for name in (MISSING, ABSTENTIONS) if of_set.get(name)}


def _in_short(results: Metrics) -> str:
    names = dict.fromkeys(name.removesuffix("/min").removesuffix("/max") for name in results)
    figures = ", ".join(f"{name} {figure_of(results, name)}" for name in names if name not in (MISSING, ABSTENTIONS))
    counts = left_out(results.get(MISSING, 0), results.get(ABSTENTIONS, 0))
    return f"{figures} ({counts})" if counts else figures
