"""Confidence intervals of a study: Student's t across its runs, combined with the sampling of held-out problems.

The scores of a recipe are a matrix with one row for each run (seed) and one column for each held-out problem; an entry
is the mean over the k samples that the run drew for the problem. The mean of the matrix is the recipe's result. Other
runs or other problems would give another result, so its 95% interval reaches

    sqrt((t_runs * error_runs)^2 + (t_problems * error_problems)^2)

to both sides. The two terms are the half-widths of the intervals that would hold if only runs, or only problems, could
differ.

- error_problems is the standard error of the mean over columns, each averaged over runs. All runs answer the same
  problems, so recipes are compared problem by problem: for a difference, the columns are those of left - right. This
  error includes the randomness of the samples.
- error_runs is the standard error of the mean over rows, without the part due to the randomness of samples, which is
  already counted (it is estimated from the residuals of the matrix, as in an analysis of variance). Runs of equal seed
  see the same prompts in the same order and sample with the same random numbers. So two recipes with the same seeds
  are compared seed by seed, as the rows of left - right. With different seeds, their squared errors add up.
- t is the 97.5% quantile of Student's distribution. For runs it has n - 1 degrees of freedom, for an unpaired
  difference those of Welch. With five seeds an interval reaches 2.8 standard errors to each side, with three 4.3, with
  two 12.7, not 1.96, because so few runs may by chance lie close together.

A number that belongs to a whole run (an entropy, a KL) is a matrix with one column: its interval is the t or Welch
interval over runs. One run says nothing about the spread of runs: its interval is about problems alone, and with one
problem it has no bounds. If all of n problems are always solved, or never, others may still differ: up to 3/n of them,
the 95% bound for what none of n problems showed.

In simulations with normal scores and 3 or 5 runs, 95% to 98% of the intervals hold the truth, whether runs or problems
dominate; of paired differences 93% to 97% (2000 repetitions of the worlds of tests/study/test_statistics.py).
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

CONFIDENCE = 0.95


@dataclass(frozen=True)
class Interval:
    """The observed value, and the bounds of its 95% confidence interval; no bounds if it is a single number."""

    mean: float
    low: float | None
    high: float | None

    def shown(self, form: str, times: float = 1) -> str:
        """Format the mean, and the bounds if there are any."""
        bounds = f" [{form}, {form}]" if self.high is not None else ""
        return f"{form}{bounds}".format(*(times * (value or 0) for value in (self.mean, self.low, self.high)))


def interval(scores: np.ndarray) -> Interval:
    """Return the interval of the mean of scores, f64[runs, problems]."""
    return _interval([scores], scores.mean(axis=0))


def difference(left: np.ndarray, right: np.ndarray, paired: bool = False) -> Interval:
    """Return the interval of mean(left) - mean(right), f64[runs, problems] each; the columns are the same problems.

    `paired`: the rows are the same seeds.
    """
    assert left.shape[1] == right.shape[1], "different problems"
    return _interval([left, right], left.mean(axis=0) - right.mean(axis=0), paired)


def ratio(left: np.ndarray, right: np.ndarray, paired: bool = False) -> Interval:
    """Return the interval of left / right, positive f64[runs, 1] each: the ratio of geometric means, by logarithms."""
    found = difference(np.log(left), np.log(right), paired)
    low, high = (None if bound is None else float(np.exp(bound)) for bound in (found.low, found.high))
    return Interval(float(np.exp(found.mean)), low, high)


def _interval(recipes: list[np.ndarray], problems: np.ndarray, paired: bool = False) -> Interval:
    """Return the interval for matrices whose runs vary, `recipes`, and the averages by problem, f64[problems]."""
    independent = [recipes[0] - recipes[1]] if paired else recipes
    of_runs = np.array([_variance_of_runs(scores) for scores in independent])
    freedom = np.array([max(len(scores) - 1, 1) for scores in independent])
    squared = 0.0
    if of_runs.any():
        welch = of_runs.sum() ** 2 / (of_runs**2 / freedom).sum()
        squared += t_quantile(welch) ** 2 * of_runs.sum()
    if len(problems) > 1:
        spread = problems.var(ddof=1) / len(problems)
        squared += t_quantile(len(problems) - 1) ** 2 * spread
        if all(np.ptp(scores) == 0 for scores in recipes):
            squared += (3 / len(problems)) ** 2
    elif min(map(len, recipes)) == 1:
        return Interval(float(problems.mean()), None, None)
    mean, half = float(problems.mean()), float(np.sqrt(squared))
    return Interval(mean, mean - half, mean + half)


def _variance_of_runs(scores: np.ndarray) -> float:
    """Return the part of the variance of scores.mean() that is due to runs, without the luck of their samples."""
    runs, problems = scores.shape
    if runs == 1:
        return 0.0
    rows, columns = scores.mean(axis=1, keepdims=True), scores.mean(axis=0, keepdims=True)
    variance = float(rows.var(ddof=1)) / runs
    if problems > 1:
        residuals = scores - rows - columns + scores.mean()
        luck = float((residuals**2).sum()) / ((runs - 1) * (problems - 1))
        variance -= luck / (runs * problems)
    return max(variance, 0.0)


def t_quantile(freedom: float) -> float:
    """Return the t for which CONFIDENCE of Student's distribution lies between -t and t.

    With t = sqrt(freedom) * tan(angle), the density in the angle is proportional to cos(angle)^(freedom - 1).
    """
    freedom = min(freedom, 1000.0)  # practically normal from there
    edges = np.linspace(0, np.pi / 2, 10_001)
    middles = (edges[1:] + edges[:-1]) / 2
    share = np.concatenate([[0.0], np.cumsum(np.cos(middles) ** (freedom - 1))])
    return float(np.sqrt(freedom) * np.tan(np.interp(CONFIDENCE, share / share[-1], edges)))
