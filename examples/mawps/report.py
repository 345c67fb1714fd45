"""Print the outcomes of plan.md from the stored results: python -m examples.mawps.report [FOLDER]"""

import json
import sys
from pathlib import Path
from typing import Any

import numpy as np

from megarl.study.statistics import difference, interval, ratio

RESULTS = Path(__file__).parents[2] / "docs/results/mawps"
PILOT_SEED, SEEDS = 0, range(1, 6)
TRAINERS = {"megarl": "megarl", "trl": "TRL"}
BEFORE, PROMPTED = "before training", "three examples in the prompt"
Result = dict[str, Any]  # of a run: "steps", "cpu_seconds" and "correct" at each evaluation; "pass_rate" of each step


def result_file(folder: Path, trainer: str, seed: int) -> Path:
    return folder / f"{trainer}_{seed}.json"


def _read(file: Path) -> Result:
    return json.loads(file.read_text())


def _scores(*evaluations: str) -> np.ndarray:
    """Return f64[evaluations, problems] of their digits."""
    return np.array([[*map(int, digits)] for digits in evaluations], float)


def _finals(runs: list[Result]) -> np.ndarray:
    return _scores(*(run["correct"][-1] for run in runs))


def pilot_passes(folder: Path) -> bool:
    prompted = _scores(_read(folder / "baselines.json")["correct"][PROMPTED])
    return bool(_finals([_read(result_file(folder, "megarl", PILOT_SEED))]).mean() > prompted.mean())


def seconds_to(target: float, accuracies: list[float], seconds: list[float]) -> float:
    """Interpolate between the first evaluation that reaches the target and the one before it."""
    first = next(index for index, accuracy in enumerate(accuracies) if accuracy >= target)
    span = slice(max(first - 1, 0), first + 1)
    return float(np.interp(target, accuracies[span], seconds[span]))


def _curve(before: float, runs: list[Result]) -> tuple[list[float], list[float]]:
    """Return the mean accuracy and CPU seconds of the runs, from step 0."""
    accuracies = np.mean([_scores(*run["correct"]).mean(axis=1) for run in runs], axis=0)
    return [before, *accuracies], [0.0, *np.mean([run["cpu_seconds"] for run in runs], axis=0)]


def _accuracy_table(baselines: dict[str, np.ndarray], arms: dict[str, list[Result]]) -> str:
    lines = ["| SVAMP | Accuracy | " + " | ".join(f"Gain of {name} over it" for name in arms) + " |"]
    lines.append("|---|" + "--:|" * (len(arms) + 1))
    for name, scores in baselines.items():
        gains = [difference(_finals(runs), scores).shown("{:+.3f}") for runs in arms.values()]
        lines.append(f"| {name} | {scores.mean():.3f} | {' | '.join(gains)} |")
    for name, runs in arms.items():
        lines.append(f"| {name}, after training | {interval(_finals(runs)).shown('{:.3f}')} |" + " |" * len(arms))
    return "\n".join(lines)


def _curve_table(before: float, arms: dict[str, list[Result]]) -> str:
    steps = next(iter(arms.values()))[0]["steps"]
    lines = ["| Accuracy (CPU minutes) | " + " | ".join(f"Step {step}" for step in steps) + " |"]
    lines.append("|---|" + "--:|" * len(steps))
    for name, runs in arms.items():
        _, *points = zip(*_curve(before, runs), strict=True)
        cells = [f"{accuracy:.3f} ({seconds / 60:.1f})" for accuracy, seconds in points]
        lines.append(f"| {name} | {' | '.join(cells)} |")
    return "\n".join(lines)


def _comparison(before: float, ours: list[Result], theirs: list[Result]) -> str:
    gap = difference(_finals(ours), _finals(theirs), paired=True)
    totals = [np.array([run["cpu_seconds"][-1:] for run in runs]) for runs in (theirs, ours)]
    finals = [", ".join(f"{accuracy:.3f}" for accuracy in _finals(runs).mean(axis=1)) for runs in (ours, theirs)]
    lines = [
        f"- Final accuracy by seed: megarl {finals[0]}; TRL {finals[1]}.",
        f"- megarl minus TRL: {gap.shown('{:+.3f}')}.",
        f"- TRL's CPU time for all steps, over megarl's: {ratio(*totals, paired=True).shown('{:.2f}')}.",
    ]
    curves = [_curve(before, runs) for runs in (ours, theirs)]
    target = min(accuracies[-1] for accuracies, _ in curves)
    if target > before:
        minutes = [seconds_to(target, *curve) / 60 for curve in curves]
        lines.append(f"- CPU minutes to an accuracy of {target:.3f}: megarl {minutes[0]:.1f}, TRL {minutes[1]:.1f}.")
    return "\n".join(lines)


def text(folder: Path = RESULTS) -> str:
    """Return the report of the seeds that both trainers have finished; without any, that of the pilot."""
    baselines = {name: _scores(digits) for name, digits in _read(folder / "baselines.json")["correct"].items()}
    before = float(baselines[BEFORE].mean())
    seeds = [seed for seed in SEEDS if all(result_file(folder, trainer, seed).exists() for trainer in TRAINERS)]
    pilot = {"the pilot": [_read(result_file(folder, "megarl", PILOT_SEED))]}
    if not seeds:
        return f"{_accuracy_table(baselines, pilot)}\n\n{_curve_table(before, pilot)}"
    arms = {name: [_read(result_file(folder, trainer, seed)) for seed in seeds] for trainer, name in TRAINERS.items()}
    parts = [_accuracy_table(baselines, arms), _curve_table(before, arms | pilot), _comparison(before, *arms.values())]
    return "\n\n".join(parts)


if __name__ == "__main__":
    print(text(*map(Path, sys.argv[1:2])))
