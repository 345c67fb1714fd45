"""Held-out accuracy with 95% intervals, from the recorded samples of a run's evaluations."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from math import isclose
from pathlib import Path

import numpy as np

from megarl.monitoring.pass_at_k import Estimate, estimate, mean_estimate
from megarl.report.runs import WHOLE_BYTES, Run, read_lines
from megarl.study.statistics import Interval, difference
from megarl.types import Metrics

Answers = dict[str, np.ndarray]  # set -> bool[problems, k]: which samples are right, in order of the problems' ids


@dataclass(frozen=True)
class Result:
    """The avg@k of one set at the first and at the last evaluation, and the gain on the same problems."""

    name: str
    k: int
    before: Estimate
    after: Estimate
    gain: Interval


def add_intervals(run: Run) -> list[Result]:
    """Add METRIC/low and METRIC/high to the avg@k and pass@k of the run's evaluations; return each set's result."""
    evaluations = []
    for metrics, file in _worth_reading(run):
        if not (answers := _read(file)):
            continue
        evaluations.append(answers)
        for metric, value in _estimates(answers).items():
            # If the values differ, the file lacks samples, or doesn't say to which set they belong.
            if isclose(metrics.get(metric, -1), value.value, abs_tol=1e-6) and value.over_problems:
                metrics[f"{metric}/low"], metrics[f"{metric}/high"] = value.over_problems
    return _results(evaluations[0], evaluations[-1]) if len(evaluations) > 1 else []


def _worth_reading(run: Run) -> list[tuple[Metrics, Path]]:
    """Return the evaluations with their samples: of large ones only the first, the best and the last."""
    files = (
        (row, run.folder / f"samples/eval_{int(row['step']):06d}.jsonl") for row in run.rows if "eval/prompts" in row
    )
    found = [(row, file) for row, file in files if file.is_file()]
    if sum(file.stat().st_size for _, file in found) <= WHOLE_BYTES:
        return found
    best = {int(np.argmax([row.get(name, -1) for row, _ in found])) for name in run.measured(r"eval/avg@\d+")}
    return [found[i] for i in sorted({0, *best, len(found) - 1})]


def _read(file: Path) -> Answers:
    """Return the answers in a file; none if problems differ in their number of samples: the file isn't complete."""
    answers: dict[str, dict[str, list[bool]]] = defaultdict(lambda: defaultdict(list))
    graded = set[str]()  # sets without a notion of correctness
    for row in read_lines(file, {"prompt_id", "status"}, []):
        graded |= {row.get("set", "")} if row["status"] == "scored" else set()
        answers[row.get("set", "")][row["prompt_id"]].append(row["status"] == "correct")
    if len({len(samples) for problems in answers.values() for samples in problems.values()}) != 1:
        return {}
    return {
        name: np.array([problems[one] for one in sorted(problems)])
        for name, problems in answers.items()
        if name not in graded
    }


def _estimates(answers: Answers) -> dict[str, Estimate]:
    """Return the estimates by metric name: of each set and, as in the metrics, of the mean over sets."""
    found: dict[str, Estimate] = {}
    k = next(iter(answers.values())).shape[1]
    for name, of in ((f"avg@{k}", 1), (f"pass@{k}", k)):
        of_sets = {one: estimate(correct.sum(axis=1), k, of) for one, correct in answers.items()}
        found |= {f"eval/{one}/{name}": value for one, value in of_sets.items()}
        found[f"eval/{name}"] = mean_estimate(list(of_sets.values()))
    return found


def _results(first: Answers, last: Answers) -> list[Result]:
    results = []
    for name in first:
        if name in last and first[name].shape == last[name].shape:
            k = first[name].shape[1]
            before, after = (_estimates(answers)[f"eval/{name}/avg@{k}"] for answers in (first, last))
            gain = difference(*(answers[name].mean(axis=1)[None] for answers in (last, first)))
            results.append(Result(name, k, before, after, gain))
    return results
