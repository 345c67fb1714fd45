"""Held-out accuracy with 95% intervals, from the recorded samples of a run's evaluations."""

from dataclasses import dataclass
from math import isclose

import numpy as np

from megarl.commands.report.pairing import Gain, gain_of, paired, values_of
from megarl.commands.report.runs import WHOLE_BYTES, Run
from megarl.monitoring.eval_results import metric_estimates
from megarl.monitoring.pass_at_k import Estimate
from megarl.rewards.tally import Tally, tally
from megarl.samples.figures import accuracy_names
from megarl.samples.reader import SampleFile, read_samples, run_file
from megarl.samples.table import StoredGroup, by_prompt, by_set
from megarl.types import Metrics


@dataclass(frozen=True)
class SetResult:
    """One set in one evaluation."""

    groups: list[StoredGroup]
    accuracy: Estimate

    @property
    def counts(self) -> Tally:
        return tally(row for group in self.groups for row in group)


@dataclass(frozen=True)
class Result:
    """The avg@k of one set at the first and at the last evaluation, and the gain on the same problems."""

    name: str
    k: int
    before: SetResult
    after: SetResult
    gain: Gain


def add_intervals(run: Run) -> list[Result]:
    """Add METRIC/low and METRIC/high to the avg@k and pass@k of the run's evaluations; return each set's result."""
    ends: list[dict[str, SetResult]] = []  # the first evaluation, and the latest
    for metrics, file in _worth_reading(run):
        groups = by_prompt(read_samples(file))
        if not accuracy_names(metrics) or not (estimates := metric_estimates(groups)):
            continue
        accuracies = {name: estimates.get(f"eval/{name}/avg@{len(groups[0])}") for name in by_set(groups)}
        sets = {
            name: SetResult(own, accuracy) for name, own in by_set(groups).items() if (accuracy := accuracies[name])
        }
        ends = [*ends[:1], sets]
        for metric, estimate in estimates.items():
            # If the values differ, the file lacks samples, or doesn't say to which set they belong.
            if estimate.over_problems and isclose(metrics.get(metric, -1), estimate.value or 0, abs_tol=1e-6):
                metrics[f"{metric}/low"], metrics[f"{metric}/high"] = estimate.over_problems
    for metrics in run.rows:  # without its samples, an evaluation still has the range of its missing verdicts
        for metric in (name for name in accuracy_names(metrics) if f"{name}/min" in metrics):
            metrics.setdefault(f"{metric}/low", metrics[f"{metric}/min"])
            metrics.setdefault(f"{metric}/high", metrics[f"{metric}/max"])
    return _results(*ends) if len(ends) > 1 else []


def _worth_reading(run: Run) -> list[tuple[Metrics, SampleFile]]:
    """Return the evaluations with their samples: of large ones only the first, the best and the last."""
    files = ((row, run_file(run.folder, "eval", int(row["step"]))) for row in run.rows if "eval/prompts" in row)
    found = [(row, file) for row, file in files if file.path.is_file()]
    if sum(file.path.stat().st_size for _, file in found) <= WHOLE_BYTES:
        return found
    best = {int(np.argmax([row.get(name, -1) for row, _ in found])) for name in run.measured(r"eval/avg@\d+")}
    return [found[i] for i in sorted({0, *best, len(found) - 1})]


def _results(first: dict[str, SetResult], last: dict[str, SetResult]) -> list[Result]:
    results = []
    for name in first:
        if name in last and (pairs := paired(first[name].groups, last[name].groups)):
            before, after = (values_of(groups, is_score=False) for groups in zip(*pairs, strict=True))
            k = len(last[name].groups[0])
            results.append(Result(name, k, first[name], last[name], gain_of(pairs, before, after)))
    return results
