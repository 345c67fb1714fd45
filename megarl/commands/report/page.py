"""The page of a report: one HTML file that contains Plotly's JavaScript, so that it needs no network."""

import gzip
import json
import os
from base64 import b64encode
from pathlib import Path
from typing import Any

from plotly.offline import get_plotlyjs

from megarl.commands.report.charts import charts
from megarl.commands.report.comparison import comparisons
from megarl.commands.report.eval_status import evaluation_facts
from megarl.commands.report.held_out import Result, SetResult, add_intervals
from megarl.commands.report.runs import Run
from megarl.commands.report.samples import choose_samples
from megarl.monitoring.alarm_rules import alarms, is_sft
from megarl.run.attempts import read_attempts
from megarl.samples.figures import figure_of, left_out

FILES = Path(__file__).parent / "browser"
BROWSER = (
    "page.html",
    "page.css",
    "page.js",
    "address.js",
    "charts.js",
    "episodes.js",
    "failures.js",
    "samples.js",
    "comparison.js",
    "start.js",
)
NOT_COMPARED = ("run.dir",)
GZIP_LEVEL = 4  # the default of 9 is many times slower on repetitive responses


def page(runs: list[Run]) -> str:
    """Return the page's HTML. Texts of models are compressed in it, and appear on the page as text, never as HTML."""
    results = [add_intervals(run) for run in runs]  # also adds the intervals that the charts show
    data = {
        "runs": [_summary(*parts) for parts in zip(runs, results, _names(runs), strict=True)],
        "sections": charts(runs),
        "settings": _settings(runs),
        "samples": choose_samples(runs),
        "comparisons": comparisons(runs),
        "remarks": [remark for run in runs for remark in run.remarks],
    }
    packed = b64encode(gzip.compress(json.dumps(data, separators=(",", ":")).encode(), GZIP_LEVEL, mtime=0)).decode()
    frame, style, *scripts = ((FILES / name).read_text(encoding="utf-8") for name in BROWSER)
    return frame.format(style=style, plotly=get_plotlyjs(), script="".join(scripts), data=packed)


def _names(runs: list[Run]) -> list[str]:
    """Name the runs by their folders below the common parent folder."""
    folders = [run.folder.resolve() for run in runs]
    common = os.path.commonpath([folder.parent for folder in folders])
    steps = ["" if run.until is None else f" to step {run.until}" for run in runs]
    return [f"{folder.relative_to(common)}{step}" for folder, step in zip(folders, steps, strict=True)]


def _summary(run: Run, results: list[Result], name: str) -> dict[str, Any]:
    data = dict.fromkeys(key.split(".")[1] for key in run.settings if key.startswith("tasks.")) or run.settings.get(
        "data.train"
    )
    attempts = read_attempts(run.folder)
    return {
        "name": name,
        "evaluation": evaluation_facts(run.folder) if run.is_evaluation else None,
        "recipe": _offline_job(run) if is_sft(run) else run.settings.get("recipe.name"),
        "model": run.settings.get("model.path"),
        "data": " and ".join(data) if isinstance(data, dict | list) else data,
        "planned": run.settings.get("run.steps"),
        "steps": [int(metrics["step"]) for metrics in run.rows],
        "seconds": [metrics.get("time/step", 0) for metrics in run.rows],
        "generated": [metrics.get("samples/generated", 0) for metrics in run.rows],
        "alarms": alarms(run),
        "restarts": [*map(str, attempts.restarts)],
        "goodput": attempts.goodput,
        "wall": attempts.wall_seconds,
        "trained": {
            match[1] or "": max(metrics.get(metric, 0) for metrics in run.rows)
            for metric, match in run.measured("eval/(?:(.+)/)?trained_prompts").items()
        },
        "score": _score(run),
        "results": [
            {
                "set": result.name,
                "k": result.k,
                "problems": result.gain.problems,
                "before": _accuracy(result.before),
                "after": _accuracy(result.after),
                "gain": result.gain.shown(is_score=False),
                "conclusion": result.gain.conclusion,
            }
            for result in results
        ],
    }


def _score(run: Run) -> str | None:
    """Return the first and the last mean score on the held-out problems, if there are two evaluations."""
    evaluations = [metrics for metrics in run.rows if "eval/prompts" in metrics]
    if len(evaluations) < 2:
        return None
    before, after = (figure_of(metrics, "eval/score") or "none" for metrics in (evaluations[0], evaluations[-1]))
    return f"{before} → {after}"


def _accuracy(result: SetResult) -> dict[str, Any]:
    """Return a set's accuracy with its interval, and with its possible range if verdicts are missing."""
    accuracy, counts = result.accuracy, result.counts
    return {
        "value": accuracy.value,
        "interval": accuracy.over_problems,
        "possible": None if accuracy.is_exact else (accuracy.minimum, accuracy.maximum),
        "left_out": left_out(counts.missing, counts.abstained),
    }


def _settings(runs: list[Run]) -> list[tuple[str, list[Any]]]:
    """Return each setting with its value in every run."""
    keys = dict.fromkeys(key for run in runs for key in run.settings if key not in NOT_COMPARED)
    return [(key, [run.settings.get(key) for run in runs]) for key in keys]


def _offline_job(run: Run) -> str:
    return "dpo" if run.settings.get("run.job") == "dpo" else "sft"
