"""Read what the runs of a study measured from their folders."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from megarl.run.metrics_file import read_metrics
from megarl.runtime.formats import migrate_sample
from megarl.study.config import Row, Study
from megarl.study.runner import is_finished
from megarl.types import UserError

Metrics = dict[str, float]


@dataclass(frozen=True)
class Answers:
    """The answers to the held-out problems, in the order of their sets and ids."""

    correct: np.ndarray  # bool[problems, k]
    rewards: np.ndarray  # f64[problems, k]
    sets: np.ndarray  # str[problems], the set of each problem

    @property
    def avg(self) -> np.ndarray:
        return self._alike(self.correct.mean(axis=1))

    @property
    def solved(self) -> np.ndarray:
        return self._alike(self.correct.max(axis=1).astype(float))

    @property
    def reward(self) -> np.ndarray:
        return self._alike(self.rewards.mean(axis=1))

    def _alike(self, scores: np.ndarray) -> np.ndarray:
        """Return scores, f64[problems], whose mean is the mean over sets, as in a run's metrics.

        They vary as the scores within each set do.
        """
        names, place, counts = np.unique(self.sets, return_inverse=True, return_counts=True)
        if len(names) == 1:
            return scores
        means = np.bincount(place, scores) / counts
        return means.mean() + (scores - means[place]) * (len(scores) / len(names) / counts)[place]


@dataclass(frozen=True)
class Run:
    """A finished row: its metrics, with cumulative samples and tokens, and its held-out answers."""

    row: Row
    steps: list[Metrics]  # one for each training step
    evaluations: list[Metrics]  # in order of their steps; the first is of step 0, before training
    start: Answers  # before training
    early: Answers | None  # a quarter of the way; None if there was no evaluation on the way
    final: Answers  # after the last step

    @property
    def early_step(self) -> int | None:
        return _early(self.row, self.evaluations)


@dataclass(frozen=True)
class Results:
    """The finished runs of each recipe that has any, and the unfinished rows."""

    study: Study
    runs: dict[str, list[Run]]
    unfinished: list[Row]

    @property
    def k(self) -> int:
        return self.study.rows[0].config.eval.samples_per_prompt

    @property
    def problems(self) -> int:
        return next(len(run.final.sets) for runs in self.runs.values() for run in runs)

    def scores(self, quantity: str, recipe: str) -> np.ndarray | None:
        """Return f64[runs, problems], or [runs, 1] for a quantity of a whole run; None if it was not measured."""
        values = [QUANTITIES[quantity](run) for run in self.runs.get(recipe, [])]
        measured = [value for value in values if value is not None]
        return np.array(measured) if measured and len(measured) == len(values) else None


def _last(name: str) -> Callable[[Run], np.ndarray | None]:
    """Return a function that reads a metric of a run's last evaluation, or None if it is missing."""

    def of(run: Run) -> np.ndarray | None:
        last = run.evaluations[-1]
        return np.array([last[name]]) if name in last else None

    return of


def _total(name: str) -> Callable[[Run], np.ndarray]:
    return lambda run: np.array([run.steps[-1][f"total/{name}"]])


# Quantities of a run: f64[problems], one value for each held-out problem, or f64[1]; None if not measured.
QUANTITIES: dict[str, Callable[[Run], np.ndarray | None]] = {
    "avg": lambda run: run.final.avg,
    "pass": lambda run: run.final.solved,
    "reward": lambda run: run.final.reward,
    "early": lambda run: run.early.avg if run.early else None,
    "entropy": _last("eval/entropy"),
    "kl": _last("eval/kl_k1"),
    "kl_sequence": _last("eval/kl_sequence"),
    "response_length": _last("eval/response_length"),
    "samples_generated": _total("samples/generated"),
    "samples_kept": _total("samples/kept"),
    "tokens_generated": _total("tokens/generated"),
    "tokens_kept": _total("tokens/kept"),
    "seconds": _total("time/step"),
}
SUMMED = ("samples/generated", "samples/kept", "tokens/generated", "tokens/kept", "time/step")


def read_results(study: Study) -> Results:
    """Read all finished rows. Raises UserError if there is none, or if one was not evaluated."""
    runs: dict[str, list[Run]] = {}
    for recipe in study.recipes:
        if found := [_read(row) for row in study.rows if row.recipe == recipe and is_finished(row)]:
            runs[recipe] = found
    if not runs:
        raise UserError(f"study.dir={study.folder}: no row has finished yet, so there is nothing to report")
    return Results(study, runs, [row for row in study.rows if not is_finished(row)])


def _read(row: Row) -> Run:
    rows = read_metrics(row.folder)
    totals = dict.fromkeys(SUMMED, 0.0)
    for metrics in rows:
        for name in SUMMED:
            totals[name] += metrics.get(name, 0.0)
            metrics[f"total/{name}"] = totals[name]
    evaluations = [metrics for metrics in rows if "eval/prompts" in metrics]
    if len(evaluations) < 2:
        raise UserError(f"{row.folder} was not evaluated; a study needs data.eval")
    early, last = _early(row, evaluations), int(evaluations[-1]["step"])
    return Run(
        row,
        [metrics for metrics in rows if metrics["step"] > 0],
        evaluations,
        start=_answers(row, 0),
        early=None if early is None else _answers(row, early),
        final=_answers(row, last),
    )


def _early(row: Row, evaluations: list[Metrics]) -> int | None:
    """Return the evaluated step nearest to a quarter of the run, if there is one between the first and the last."""
    steps = [int(metrics["step"]) for metrics in evaluations[1:-1]]
    return min(steps, key=lambda step: abs(step - row.config.run.steps / 4), default=None)


def _answers(row: Row, step: int) -> Answers:
    found: dict[tuple[str, str], list[tuple[bool, float]]] = {}  # (set, id)
    file = row.folder / f"samples/eval_{step:06d}.jsonl"
    if not file.is_file():
        raise UserError(f"{file} is missing, which the report is made from; remove {row.folder} to have it run again")
    with file.open(encoding="utf-8") as lines:
        for sample in map(migrate_sample, map(json.loads, lines)):
            problem = sample.get("set", ""), sample["prompt_id"]
            found.setdefault(problem, []).append((sample["status"] == "correct", sample["reward"]))
    problems = sorted(found)
    correct, rewards = np.moveaxis(np.array([found[problem] for problem in problems], dtype=float), -1, 0)
    return Answers(correct.astype(bool), rewards, np.array([name for name, _ in problems]))
