"""Confidence intervals of a study: Student's t across its runs, combined with the sampling of held-out problems.

The scores of a recipe are a matrix with one row for each run (seed) and one column for each held-out problem; an entry
is the mean over the k samples that the run drew for the problem. The mean of the matrix is the recipe's result. Other
runs or other problems would give another result, so its 95% interval reaches

    sqrt((t_runs * error_runs)^2 + (t_problems * error_problems)^2)

to both sides, and at least as far as if only runs, or only problems, could differ.

- error_runs is the standard error of the mean over rows. It includes the randomness of the samples. Runs of equal seed
  see the same prompts in the same order and sample with the same random numbers. So two recipes with the same seeds
  are compared seed by seed, as the rows of left - right. With different seeds, their squared errors add up.
- error_problems is the standard error of the mean over columns, each averaged over runs, without the part due to the
  randomness of samples, which is already counted (it is estimated from the residuals of the matrix, as in an analysis
  of variance). That part is subtracted here, where there are many degrees of freedom, and not from the few runs. All
  runs answer the same problems, so for a difference the columns are those of left - right.
- t is the 97.5% quantile of Student's distribution. For runs it has n - 1 degrees of freedom, for an unpaired
  difference those of Welch. With five seeds an interval reaches 2.8 standard errors to each side, with three 4.3, with
  two 12.7, not 1.96, because so few runs may by chance lie close together.

A number that belongs to a whole run (an entropy, a KL) is a matrix with one column: its interval is the t or Welch
interval over runs. One run says nothing about the spread of runs: its interval is about problems alone, and with one
problem it has no bounds. If all of n problems are always solved, or never, others may still differ: up to 3/n of them,
the 95% bound for what none of n problems showed.

In simulations with normal scores and 3 or 5 runs, 94.5% to 98.6% of the intervals of means and differences hold the
truth, whether runs or problems dominate (2000 repetitions of the worlds of tests/study/test_statistics.py).
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

CONFIDENCE = 0.95


@dataclass(frozen=True)
class Interval:
    """The observed value, and the bounds of its 95% confidence interval; no bounds if it is a single number."""

    mean: float
    low: float | None
    high: float | None

    def widened(self, down: float, up: float) -> Interval:
        """Return the interval with room for what missing verdicts could take from its mean, or add to it."""
        if self.low is None or self.high is None:
            return self
        return Interval(self.mean, self.low - max(down, 0.0), self.high + max(up, 0.0))

    def shown(self, form: str, times: float = 1) -> str:
        """Format the mean, and the bounds if there are any."""
        bounds = f" [{form}, {form}]" if self.high is not None else ""
        return f"{form}{bounds}".format(*(times * (value or 0) for value in (self.mean, self.low, self.high)))


def interval(scores: np.ndarray) -> Interval:
    """Return the interval of the mean of scores, f64[runs, problems]."""
    return _interval([scores], scores.mean(axis=0))


def difference(left: np.ndarray, right: np.ndarray, paired: bool = False, confidence: float = CONFIDENCE) -> Interval:
    """Return the interval of mean(left) - mean(right), f64[runs, problems] each; the columns are the same problems.

    `paired`: the rows are the same seeds.
    """
    assert left.shape[1] == right.shape[1], "different problems"
    return _interval([left, right], left.mean(axis=0) - right.mean(axis=0), paired, confidence)


def ratio(left: np.ndarray, right: np.ndarray, paired: bool = False, confidence: float = CONFIDENCE) -> Interval:
    """Return the interval of left / right, positive f64[runs, 1] each: the ratio of geometric means, by logarithms."""
    found = difference(np.log(left), np.log(right), paired, confidence)
    with np.errstate(over="ignore"):  # two runs bound nothing at a high confidence
        low, high = (None if bound is None else float(np.exp(bound)) for bound in (found.low, found.high))
    return Interval(float(np.exp(found.mean)), low, high)


def holm(p_values: Sequence[float]) -> list[float]:
    """Return the p-values adjusted by Holm's step-down method, in their order.

    Rejecting those below 0.05 has a family-wise error rate of at most 0.05, however the tests depend on each other.
    """
    order = np.argsort(p_values)
    adjusted = np.empty(len(order))
    adjusted[order] = np.maximum.accumulate(np.sort(p_values) * np.arange(len(order), 0, -1))
    return np.minimum(adjusted, 1.0).tolist()


def _interval(
    recipes: list[np.ndarray], problems: np.ndarray, paired: bool = False, confidence: float = CONFIDENCE
) -> Interval:
    """Return the interval for matrices whose runs vary, `recipes`, and the averages by problem, f64[problems]."""
    independent = [recipes[0] - recipes[1]] if paired else recipes
    several = [scores for scores in independent if len(scores) > 1]
    of_runs = np.array([scores.mean(axis=1).var(ddof=1) / len(scores) for scores in several])
    squared = 0.0
    if of_runs.any():
        welch = of_runs.sum() ** 2 / (of_runs**2 / [len(scores) - 1 for scores in several]).sum()
        squared += t_quantile(welch, confidence) ** 2 * of_runs.sum()
    if len(problems) > 1:
        t, spread = t_quantile(len(problems) - 1, confidence), problems.var(ddof=1) / len(problems)
        of_problems = max(spread - sum(map(_variance_of_samples, several)), 0.0)
        squared = max(squared + t**2 * of_problems, t**2 * spread)
        if all(np.ptp(scores) == 0 for scores in recipes):
            squared += (3 * np.log1p(-confidence) / np.log1p(-CONFIDENCE) / len(problems)) ** 2
    elif min(map(len, recipes)) == 1:
        return Interval(float(problems.mean()), None, None)
    mean, half = float(problems.mean()), float(np.sqrt(squared))
    return Interval(mean, mean - half, mean + half)


def _variance_of_samples(scores: np.ndarray) -> float:
    """Return the part of the variance of scores.mean() that is due to neither runs nor problems as a whole."""
    runs, problems = scores.shape
    residuals = scores - scores.mean(axis=1, keepdims=True) - scores.mean(axis=0, keepdims=True) + scores.mean()
    return float((residuals**2).sum()) / ((runs - 1) * (problems - 1)) / scores.size


def t_quantile(freedom: float, confidence: float = CONFIDENCE) -> float:
    """Return the t for which `confidence` of Student's distribution lies between -t and t.

    With t = sqrt(freedom) * tan(angle), the density in the angle is proportional to cos(angle)^(freedom - 1).
    """
    freedom = min(freedom, 1000.0)  # practically normal from there
    edges = np.linspace(0, np.pi / 2, 10_001)
    middles = (edges[1:] + edges[:-1]) / 2
    share = np.concatenate([[0.0], np.cumsum(np.cos(middles) ** (freedom - 1))])
    return float(np.sqrt(freedom) * np.tan(np.interp(confidence, share / share[-1], edges)))
