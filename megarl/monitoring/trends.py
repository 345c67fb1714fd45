"""Applies the table's rules to a running job after each step, and reports an alarm when it begins."""

import math
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from megarl.config import Config
from megarl.monitoring.alarm_rules import RULES, WINDOW, alarms
from megarl.monitoring.eval_results import metric_estimates
from megarl.run.metrics_file import trained_steps
from megarl.runtime.messages.log import alarm
from megarl.samples.reader import read_samples, run_file
from megarl.samples.table import by_prompt
from megarl.types import Metrics

_ENOUGH_SAMPLES = 256  # with so many, a share is judged before WINDOW steps have passed
_SEVERITIES = {rule.means: rule.severity for rule in RULES}
_OF_EVENTS = [rule for rule in RULES if rule.counts_events and not rule.is_reported_at_once]
_OF_LEVELS = [rule for rule in RULES if not rule.counts_events and not rule.is_reported_at_once]


class _Steps:
    """Recorded steps, as the rules read them."""

    def __init__(self, settings: dict[str, Any], rows: Iterable[Metrics]) -> None:
        self.settings, self.rows, self._names = settings, list[Metrics](), set[str]()
        for row in rows:
            self.add(row)

    def add(self, row: Metrics) -> None:
        self.rows.append({name: value for name, value in row.items() if math.isfinite(value)})
        self._names.update(self.rows[-1])

    def measured(self, pattern: str) -> list[str]:
        return sorted(filter(re.compile(pattern).fullmatch, self._names))


class Trends:
    """An alarm that has been absent for WINDOW steps is reported again when it returns, as is one after a resume."""

    def __init__(self, config: Config, recorded: Iterable[Metrics] = ()) -> None:
        sections = config.model_dump(include={"recipe", "rollout", "schedule"})
        settings = {f"{name}.{key}": value for name, section in sections.items() for key, value in section.items()}
        self._run, self._folder = _Steps(settings, recorded), Path(config.run.dir)
        self._resumed_rows = len(self._run.rows)
        self._last_seen: dict[str, float] = {}  # metric -> the latest step at which its alarm held

    def begun(self, row: Metrics) -> Iterator[str]:
        """Record a step's metrics, and yield a line for each alarm that begins with it."""
        self._run.add(row)
        for holding in self._alarms():
            is_new = row["step"] - self._last_seen.get(holding["metric"], -math.inf) > WINDOW
            self._last_seen[holding["metric"]] = row["step"]
            if is_new:
                text = f"{holding['says']}. {holding['means']} {holding['try']}"
                yield alarm(_SEVERITIES[holding["means"]], text, name=holding["metric"])

    def _alarms(self) -> list[dict[str, str]]:
        run = self._run
        latest = run.rows[max(self._resumed_rows, len(run.rows) - WINDOW) :]
        events = alarms(_Steps(run.settings, latest), _OF_EVENTS)
        steps = trained_steps(run.rows[: WINDOW + 1])
        if len(steps) < WINDOW and sum(row.get("samples/generated", 0) for row in steps) < _ENOUGH_SAMPLES:
            return events
        levels = alarms(run, _OF_LEVELS)
        for metric in (level["metric"] for level in levels if level["metric"].startswith("eval/")):
            evaluations = [row for row in run.rows if metric in row]
            for evaluation in (max(evaluations, key=lambda row: row[metric]), evaluations[-1]):
                self._add_interval(evaluation, metric)
            levels = alarms(run, _OF_LEVELS)
        return events + levels

    def _add_interval(self, evaluation: Metrics, metric: str) -> None:
        """Add the 95% interval of avg@k, which tells a fall from chance, if the evaluation's samples can be read."""
        if f"{metric}/low" in evaluation:
            return
        evaluation[f"{metric}/low"] = evaluation.get(f"{metric}/min", evaluation[metric])
        evaluation[f"{metric}/high"] = evaluation.get(f"{metric}/max", evaluation[metric])
        with suppress(OSError):
            groups = by_prompt(read_samples(run_file(self._folder, "eval", int(evaluation["step"]))))
            accuracy = metric_estimates(groups).get(metric)
            if accuracy and accuracy.over_problems:
                evaluation[f"{metric}/low"], evaluation[f"{metric}/high"] = accuracy.over_problems
