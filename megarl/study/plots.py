"""Draw the plots of a study: a file per quantity, a row of panels per family of recipes, a panel per x-axis."""

from bisect import bisect_right
from dataclasses import dataclass
from operator import itemgetter
from pathlib import Path

import matplotlib
import numpy as np

from megarl.study.results import Metrics, Results, Run

matplotlib.use("Agg")
import matplotlib.pyplot as plt  # noqa: E402

WINDOW = 10  # steps over which the metrics of a step's own samples are averaged


@dataclass(frozen=True)
class Plot:
    """A metric to draw; its name may contain {k}. `held_out`: measured by evaluations, else on each step's samples."""

    file: str
    title: str
    metric: str
    held_out: bool


PLOTS = (
    Plot("avg", "avg@{k} on held-out problems", "eval/avg@{k}", True),
    Plot("entropy", "entropy on held-out problems, nats per token", "eval/entropy", True),
    Plot("kl", "KL to the initial policy on held-out problems, nats per token", "eval/kl_k1", True),
    Plot("all_correct", "all-correct training groups", "groups/all_correct", False),
    Plot("mixed", "mixed training groups", "groups/mixed", False),
    Plot("all_wrong", "all-wrong training groups", "groups/all_wrong", False),
    Plot("reward", "training accuracy", "reward/pass_rate", False),
)
X_AXES = {
    "step": "steps",
    "total/samples/generated": "samples generated",
    "total/samples/kept": "samples learned from",
    "flops/all": "training FLOPs, of generation and learner",
}
FAMILIES = {
    "algorithms": ("raft", "raft_pp", "reinforce", "reinforce_rej", "grpo", "ppo", "iterative_dpo"),
    "RAFT": ("raft", "raft_pp", "raft_pp_no_clip", "raft_pp_clip_higher", "grpo"),
    "Reinforce": (
        "reinforce",
        "reinforce_mean_zero",
        "reinforce_drop_all_correct",
        "reinforce_drop_all_wrong",
        "reinforce_rej",
        "reinforce_rej_std",
        "grpo",
    ),
}


def write_plots(results: Results, folder: Path) -> list[Path]:
    """Write PNG files. Lines are means over seeds, bands reach from the lowest seed to the highest."""
    folder.mkdir(parents=True, exist_ok=True)
    return [file for plot in PLOTS if (file := _write(plot, results, folder)) is not None]


def _write(plot: Plot, results: Results, folder: Path) -> Path | None:
    """Write one plot; return None if no run has the metric."""
    metric = plot.metric.format(k=results.k)
    curves = {recipe: found for recipe in results.runs if (found := _curves(plot, metric, results.runs[recipe]))}
    if not curves:
        return None
    families = _families(list(curves))
    palette = plt.get_cmap("tab10" if len(curves) <= 10 else "tab20")
    colors = {recipe: palette(i % palette.N) for i, recipe in enumerate(curves)}
    x_axes = {name: label for name, label in X_AXES.items() if all(name in found for found in curves.values())}
    size = 5 * len(x_axes), 3.6 * len(families)
    figure, axes = plt.subplots(
        len(families), len(x_axes), figsize=size, sharey="row", squeeze=False, layout="constrained"
    )
    for row, (family, recipes) in zip(axes, families.items(), strict=True):
        for axis, (x_axis, label) in zip(row, x_axes.items(), strict=True):
            for recipe in recipes:
                x, y = curves[recipe][x_axis].mean(axis=0), curves[recipe]["y"]
                axis.plot(x, y.mean(axis=0), color=colors[recipe], label=recipe, linewidth=1.5)
                axis.fill_between(x, y.min(axis=0), y.max(axis=0), color=colors[recipe], alpha=0.15, linewidth=0)
            axis.set_xlabel(label)
            axis.grid(alpha=0.25)
        row[0].set_ylabel(family)
        row[-1].legend(fontsize=7, loc="center left", bbox_to_anchor=(1, 0.5))
    seeds = max(len(runs) for runs in results.runs.values())
    smoothed = "" if plot.held_out else f", averaged over {WINDOW} steps"
    figure.suptitle(
        f"{plot.title.format(k=results.k)} (line: mean, band: lowest to highest of {seeds} seeds{smoothed})"
    )
    file = folder / f"{plot.file}.png"
    figure.savefig(file, dpi=72, metadata={"Software": None})
    plt.close(figure)
    return file


def _curves(plot: Plot, metric: str, runs: list[Run]) -> dict[str, np.ndarray]:
    """Return the metric as "y" and the x-axes that all runs have, f64[runs, points]; nothing if a run lacks it."""
    rows = [run.evaluations if plot.held_out else run.steps for run in runs]
    longest = max(rows, key=lambda of_run: of_run[-1]["step"])
    rows = [[_latest(of_run, metrics["step"]) for metrics in longest] for of_run in rows]
    # A step without any verdict has no pass rate, and is left out of all runs' curves.
    points = [point for point in zip(*rows, strict=True) if all(metric in metrics for metrics in point)]
    if not points:
        return {}
    rows = [[*of_run] for of_run in zip(*points, strict=True)]
    arrays = {
        name: np.array([[metrics[key] for metrics in of_run] for of_run in rows], dtype=float)
        for name, key in {"y": metric, **{x_axis: x_axis for x_axis in X_AXES}}.items()
        if all(key in of_run[0] for of_run in rows)
    }
    if not plot.held_out and arrays["y"].shape[1] >= WINDOW:
        smooth = np.lib.stride_tricks.sliding_window_view(arrays["y"], WINDOW, axis=1).mean(axis=-1)
        arrays = {name: array[:, WINDOW - 1 :] for name, array in arrays.items()} | {"y": smooth}
    return arrays


def _latest(rows: list[Metrics], step: float) -> Metrics:
    """Return a run's metrics at a step. After a callback has stopped the run, its last ones still hold."""
    return rows[bisect_right(rows, step, key=itemgetter("step")) - 1] | {"step": step}


def _families(recipes: list[str]) -> dict[str, list[str]]:
    """Return the recipes of each family that has any not shown before; those of no family are "others"."""
    families: dict[str, list[str]] = {}
    left = list(recipes)
    for name, family in FAMILIES.items():
        if set(family) & set(left):
            families[name] = [recipe for recipe in family if recipe in recipes]
            left = [recipe for recipe in left if recipe not in family]
    return families | ({"others": left} if left else {})
