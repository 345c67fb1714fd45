"""The power of confirmation.yaml's three comparisons, from the variances in the exploratory study's stored runs.

python examples/chains/power.py
"""

import json
from itertools import product
from pathlib import Path

import numpy as np

from megarl.study.statistics import t_quantile

RUNS = Path(__file__).with_name("runs")
# (left, right, the margin of a claimed tie)
COMPARISONS = (
    ("reinforce_drop_all_wrong", "reinforce", 0.0),
    ("reinforce_rej", "grpo", 0.02),
    ("grpo", "reinforce", 0.0),
)
CONFIDENCE = 1 - 0.05 / len(COMPARISONS)  # the strictest step of Holm's correction
DRAWS = 100_000


def final_scores(recipe: str) -> np.ndarray:
    """Return f64[seeds, problems]: avg@4 after the last step."""
    answers = [json.loads(file.read_text())["answers"]["48"]["test"] for file in sorted(RUNS.glob(f"{recipe}/seed_*"))]
    return np.array([np.array(one["correct"]) / one["samples"] for one in answers])


def power(differences: np.ndarray, margin: float, seeds: int, problems: int) -> float:
    """Return the chance of a verdict, if the mean and the variance components of `differences` are the true ones."""
    rows, columns, mean = *differences.shape, differences.mean()
    residuals = differences - differences.mean(0) - differences.mean(1, keepdims=True) + mean
    noise = (residuals**2).sum() / (rows - 1) / (columns - 1)
    of_seeds = (max(differences.mean(1).var(ddof=1) - noise / columns, 0) + noise / problems) / seeds
    of_problems = max(differences.mean(0).var(ddof=1) - noise / rows, 0) / problems
    rng = np.random.default_rng(0)
    found = np.abs(rng.normal(mean, np.sqrt(of_seeds + of_problems), DRAWS))
    t, z = (t_quantile(count - 1, CONFIDENCE) ** 2 for count in (seeds, problems))
    estimated = of_seeds * rng.chisquare(seeds - 1, DRAWS) / (seeds - 1)
    half = np.sqrt(np.maximum(t * estimated, z * noise / problems / seeds) + z * of_problems)
    return float(np.mean(found + half < margin if margin else found > half))


if __name__ == "__main__":
    pairs = [(final_scores(left) - final_scores(right), margin) for left, right, margin in COMPARISONS]
    print("problems seeds", *(f"{left}-{right}" for left, right, _ in COMPARISONS))
    for problems, seeds in product((1024, 2048, 4096), (5, 6, 8, 10, 12, 16)):
        print(problems, seeds, *(f"{power(*pair, seeds, problems):.2f}" for pair in pairs))
