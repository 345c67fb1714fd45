"""avg@n, pass@k and maj@n from n samples of each problem, with two 95% intervals that answer different questions.

pass@k is the chance that at least one of k samples of a problem is right; pass@1 is avg@n. Of a problem's n samples
that have a verdict, c are right. A repeated problem counts once in the first interval, and both reach as much further
as missing verdicts could move the value.

- `over_problems`: where the value would lie with as many other problems of the same kind. Its variance is the variance
  of the problems' values, divided by their number; this includes the randomness of sampling.
- `over_samples`: where it would lie if the same model sampled these very problems again. Its variance is, for each
  problem, the binomial variance of c at the rate c / n, times n / (n - 1) to make it unbiased for avg@n. For pass@k
  with k > 1 it is an approximation: a problem that no sample solved adds nothing. One sample per problem gives none.

Both are Wilson score intervals for the number of independent draws that would have this variance: value (1 - value) /
variance (Korn & Graubard 1998 do the same for clustered samples). They stay between 0 and 1. At a value of 0 or 1 they
have the width of as many draws as there are problems or samples. Near 1, the variance of pass@k doesn't shrink with
value (1 - value), so its interval over samples is cut to that width plus 1.96 standard deviations.
"""

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from math import sqrt
from statistics import fmean

import numpy as np

from megarl.monitoring.problem_values import (
    ProblemValues,
    Samples,
    majority_values,
    numbered,
    pass_at_k,
    pass_values,
    without_repeats,
)
from megarl.rewards.tally import Tally, is_only_scored, tally
from megarl.samples.figures import Figure

Z = 1.959963984540054  # 97.5% quantile of the standard normal distribution
Interval = tuple[float, float]


@dataclass(frozen=True)
class Estimate(Figure):
    """A figure between 0 and 1 with its variance over each kind of repetition; None if that can't be estimated."""

    problems: int  # distinct ones with a verdict
    samples: int  # with a verdict, over all problems
    problem_variance: float | None
    sample_variance: float | None

    @property
    def over_problems(self) -> Interval | None:
        if self.value is None or self.problem_variance is None:
            return None
        return self._widened(self.value, *_wilson(self.value, self.problem_variance, self.problems))

    @property
    def over_samples(self) -> Interval | None:
        if self.value is None or self.sample_variance is None:
            return None
        low, high = _wilson(self.value, self.sample_variance, self.samples)
        reach = Z * sqrt(self.sample_variance) + Z**2 / (self.samples + Z**2)
        return self._widened(self.value, max(low, self.value - reach), min(high, self.value + reach))

    def _widened(self, value: float, low: float, high: float) -> Interval:
        return max(low - (value - self.minimum), 0.0), min(high + (self.maximum - value), 1.0)


Estimates = dict[str, Estimate]  # by the metric's name, such as avg@8


def set_estimates(problems: Sequence[Samples], ks: Sequence[int], identities: Sequence[Hashable] = ()) -> Estimates:
    """Return avg@n, pass@k for these k, and maj@n of one set; nothing if no sample is, or could be, right or wrong.

    `identities`: of the problems, equal for repeats.
    """
    if is_only_scored(sample for samples in problems for sample in samples):
        return {}
    n, tallies = len(problems[0]), [*map(tally, problems)]
    numbers = numbered(identities) if identities else None
    estimates = {f"avg@{n}": estimate(tallies, 1, numbers)} | {f"pass@{k}": estimate(tallies, k, numbers) for k in ks}
    if majority := majority_values(problems):
        estimates[f"maj@{n}"] = _estimate(majority, tallies, numbers, None)
    return {name: value for name, value in estimates.items() if value}


def estimate(tallies: Sequence[Tally], k: int, numbers: np.ndarray | None = None) -> Estimate | None:
    """Estimate pass@k over problems; k=1 gives avg@n. `numbers`: i64[problems], equal for repeats."""
    measured = [counts for counts in tallies if counts.judged]
    sampled = None
    if any(counts.judged > 1 for counts in measured):
        sampled = sum(_sampling_variance(counts.correct, counts.judged, k) for counts in measured) / len(measured) ** 2
    return _estimate(pass_values(tallies, k), tallies, numbers, sampled)


def _estimate(
    values: ProblemValues, tallies: Sequence[Tally], numbers: np.ndarray | None, sample_variance: float | None
) -> Estimate | None:
    figure = values.mean()
    if figure is None:
        return None
    distinct = values.value[values.is_measured]
    if numbers is not None:
        distinct = without_repeats(distinct, numbers[values.is_measured])
    variance = float(distinct.var(ddof=1)) / len(distinct) if len(distinct) > 1 else None
    samples = sum(counts.judged for counts in tallies)
    return Estimate(figure.value, figure.minimum, figure.maximum, len(distinct), samples, variance, sample_variance)


def mean_estimates(of_sets: Sequence[Mapping[str, Estimate]]) -> Estimates:
    """Return the mean over the sets that have any estimate, of each metric that all of them have."""
    judged = [estimates for estimates in of_sets if estimates]
    shared = [metric for metric in next(iter(judged), ()) if all(metric in estimates for estimates in judged)]
    return {metric: mean_estimate([estimates[metric] for estimates in judged]) for metric in shared}


def mean_estimate(parts: Sequence[Estimate]) -> Estimate:
    """Return the unweighted mean over sets, as papers report it: every set counts the same, whatever its size."""

    def combined(variances: list[float | None], draws: list[int]) -> float | None:
        known = [
            variance or _variance_without_spread(part.value, count)
            for part, variance, count in zip(parts, variances, draws, strict=True)
            if variance is not None and part.value is not None
        ]
        return sum(known) / len(parts) ** 2 if len(known) == len(parts) else None

    values = [part.value for part in parts if part.value is not None]
    return Estimate(
        fmean(values) if len(values) == len(parts) else None,
        fmean(part.minimum for part in parts),
        fmean(part.maximum for part in parts),
        sum(part.problems for part in parts),
        sum(part.samples for part in parts),
        combined([part.problem_variance for part in parts], [part.problems for part in parts]),
        combined([part.sample_variance for part in parts], [part.samples for part in parts]),
    )


def reported_ks(n: int) -> list[int]:
    """Return the k at which pass@k is reported for n samples: 2, 4, 8 and so on, and n."""
    return sorted({n} | {2**i for i in range(1, n.bit_length()) if 2**i <= n})


def _sampling_variance(correct: int, n: int, k: int) -> float:
    """Return the variance of one problem's estimate. A lone verdict shows none, so it gets the largest possible."""
    return float(_sampling_variances(n, k)[correct]) * n / (n - 1) if n > 1 else 0.25


@lru_cache(maxsize=1024)
def _sampling_variances(n: int, k: int) -> np.ndarray:  # f64[n + 1]
    """Return the estimate's variance for each c, with a binomial number of right samples at the rate c / n."""
    values, i = np.array([pass_at_k(correct, n, k) for correct in range(n + 1)]), np.arange(n + 1)
    log_factorial = np.concatenate([[0.0], np.log(i[1:]).cumsum()])
    log_ways = log_factorial[n] - log_factorial - log_factorial[::-1]
    rates = i[1:-1, None] / n
    chances = np.zeros((n + 1, n + 1))  # chances[c, i]: i right samples at the rate of c
    chances[0, 0] = chances[n, n] = 1
    chances[1:-1] = np.exp(log_ways + i * np.log(rates) + (n - i) * np.log1p(-rates))
    deviations = values - (chances @ values)[:, None]  # E[x^2] - E[x]^2 would cancel near 1
    return (chances * deviations**2).sum(axis=1)


def _variance_without_spread(value: float, draws: int) -> float:
    """Return a variance for a set that is all right or all wrong: a normal distribution's with an interval as wide."""
    low, high = _wilson(value, 0, draws)
    return ((high - low) / (2 * Z)) ** 2


def _wilson(value: float, variance: float, draws: int) -> Interval:
    spread = value * (1 - value)
    n = spread / variance if variance > 1e-15 and spread > 1e-15 else draws
    center = (value + Z**2 / (2 * n)) / (1 + Z**2 / n)
    half = Z / (1 + Z**2 / n) * sqrt(spread / n + Z**2 / (4 * n**2))
    return max(center - half, 0.0), min(center + half, 1.0)
