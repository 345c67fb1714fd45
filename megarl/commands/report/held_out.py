"""Held-out accuracy with 95% intervals, from the recorded samples of a run's evaluations."""

from dataclasses import dataclass
from math import isclose

import numpy as np

from megarl.commands.report.runs import WHOLE_BYTES, Run
from megarl.monitoring.eval_results import metric_estimates
from megarl.monitoring.pass_at_k import Estimate, estimate
from megarl.samples.reader import SampleFile, read_samples, run_file
from megarl.samples.table import StoredGroup, by_prompt, by_set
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
        groups = by_prompt(read_samples(file))
        if not (estimates := metric_estimates(groups)):
            continue
        answers = Answers()
        for name, of_set in by_set(groups).items():
            if f"eval/{name}/avg@{len(of_set[0])}" in estimates:
                answers[name] = np.array([[row.correct for row in group] for group in sorted(of_set, key=_id)])
        evaluations.append(answers)
        for metric, value in estimates.items():
            # If the values differ, the file lacks samples, or doesn't say to which set they belong.
            if isclose(metrics.get(metric, -1), value.value, abs_tol=1e-6) and value.over_problems:
                metrics[f"{metric}/low"], metrics[f"{metric}/high"] = value.over_problems
    return _results(evaluations[0], evaluations[-1]) if len(evaluations) > 1 else []


def _worth_reading(run: Run) -> list[tuple[Metrics, SampleFile]]:
    """Return the evaluations with their samples: of large ones only the first, the best and the last."""
    files = ((row, run_file(run.folder, "eval", int(row["step"]))) for row in run.rows if "eval/prompts" in row)
    found = [(row, file) for row, file in files if file.path.is_file()]
    if sum(file.path.stat().st_size for _, file in found) <= WHOLE_BYTES:
        return found
    best = {int(np.argmax([row.get(name, -1) for row, _ in found])) for name in run.measured(r"eval/avg@\d+")}
    return [found[i] for i in sorted({0, *best, len(found) - 1})]


def _id(group: StoredGroup) -> str:
    return group[0].prompt_id


def _results(first: Answers, last: Answers) -> list[Result]:
    results = []
    for name in first:
        if name in last and first[name].shape == last[name].shape:
            k = first[name].shape[1]
            before, after = (estimate(answers[name].sum(axis=1), k, 1) for answers in (first, last))
            gain = difference(*(answers[name].mean(axis=1)[None] for answers in (last, first)))
            results.append(Result(name, k, before, after, gain))
    return results
