"""Start megarl's commands as a user does, and report what a run's folder shows about its health."""

import json
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

from gpu.report import HEALTHY_SHARE, Report
from megarl.config import load_config
from megarl.learner.checks.mismatch_limits import mismatch_limit
from megarl.loop import sizes
from megarl.run.metrics_file import read_metrics

_LOG_LINES = 6  # of a failed command, in its result


class CommandFailed(RuntimeError):
    """The message has the end of the command's output."""


@dataclass(frozen=True)
class Run:
    """The commands of one run folder, and their output."""

    report: Report
    name: str

    @property
    def folder(self) -> Path:
        return self.report.folder / "runs" / self.name

    @property
    def log(self) -> Path:
        return self.folder.with_name(f"{self.name}.log")

    def begin(self, command: str, config: str, *overrides: str) -> None:
        """Start the run anew, and wait for its end. Raises CommandFailed."""
        shutil.rmtree(self.folder, ignore_errors=True)
        self.folder.parent.mkdir(exist_ok=True)
        self.log.write_text("")
        self.command(command, config, f"run.dir={self.folder}", *overrides)

    def command(self, *arguments: str) -> None:
        with self.log.open("a") as output:
            command = [sys.executable, "-m", "megarl", *arguments]
            done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        if done.returncode:
            lines = self.log.read_text().splitlines()[-_LOG_LINES:]
            raise CommandFailed("\n".join(reversed(lines)))

    @property
    def steps(self) -> list[dict[str, Any]]:
        return [row for row in read_metrics(self.folder) if "time/update" in row]

    def evaluations(self, metric: str) -> list[float]:
        return [row[metric] for row in read_metrics(self.folder) if metric in row]

    @property
    def chosen_sizes(self) -> dict[str, Any]:
        record = self.folder / sizes.RECORD
        return json.loads(record.read_text())["chosen"] if record.exists() else {}

    def report_health(self, steps: int) -> None:
        """Report whether the run has its steps, with every kernel, and well within every limit that could stop it."""
        report, said = self.report, self.log.read_text()
        report.holds(f"{self.name}: it ran to its end", self.steps[-1]["step"] == steps, f"step {steps}")
        remedies = re.findall(
            r".*(?:fails its check|repeating the weight sync|trying once more|starting another).*", said
        )
        report.holds(f"{self.name}: no kernel, sync or engine failed", not remedies, "; ".join(remedies))
        for summary in re.findall(r"gradient check: (.*)", said)[:1]:
            reached = re.search(r"reach (\d+)% of their limits", summary)
            share = int(reached[1]) / 100 if reached else float("inf")
            report.at_most(f"{self.name}: start-up checks", share, HEALTHY_SHARE, "of their limits", summary=summary)
        names = ("mismatch/mean", "mismatch/probe", "eval/mismatch/mean")
        # A stale sample's log-probs rightly differ, so such a run is judged by its probe of the current weights.
        names = names[1:] if any(row.get("staleness/mean") for row in self.steps) else names
        if mismatches := [value for name in names for value in self.evaluations(name)]:
            limit = HEALTHY_SHARE * mismatch_limit(load_config(self.folder / "config.yaml"))
            report.at_most(f"{self.name}: engine against learner", max(mismatches), limit, "nats")

    def median(self, metric: str) -> float:
        """Of the steps after the first, which compiles kernels."""
        return median(row[metric] for row in self.steps[1:] or self.steps)
