"""avg@n and pass@k from n samples of each problem, with two 95% intervals that answer different questions.

pass@k is the chance that at least one of k samples of a problem is right. With c of n samples right, the unbiased
estimate is 1 - C(n-c, k) / C(n, k) (Chen et al. 2021, 2107.03374, eq. 1); pass@1 is avg@n.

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

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from math import comb, sqrt

import numpy as np

from megarl.samples.table import StoredSample
from megarl.types import Sample

Z = 1.959963984540054  # 97.5% quantile of the standard normal distribution
Interval = tuple[float, float]


@dataclass(frozen=True)
class Estimate:
    """A value between 0 and 1 with its variance over each kind of repetition; None if that can't be estimated."""

    value: float
    problems: int
    samples: int  # over all problems
    problem_variance: float | None
    sample_variance: float | None

    @property
    def over_problems(self) -> Interval | None:
        return None if self.problem_variance is None else _wilson(self.value, self.problem_variance, self.problems)

    @property
    def over_samples(self) -> Interval | None:
        if self.sample_variance is None:
            return None
        low, high = _wilson(self.value, self.sample_variance, self.samples)
        reach = Z * sqrt(self.sample_variance) + Z**2 / (self.samples + Z**2)
        return max(low, self.value - reach), min(high, self.value + reach)


def pass_at_k(correct: Sequence[int], n: int, k: int) -> np.ndarray:  # f64[P]
    """The unbiased estimate of each problem's pass@k from its number of right samples out of n."""
    assert 1 <= k <= n, f"pass@{k} needs at least {k} samples"
    return _of_counts(n, k)[np.asarray(correct, dtype=np.int64)]


def estimate(correct: Sequence[int], n: int, k: int) -> Estimate:
    """Estimate pass@k over problems with these numbers of right samples; k=1 gives avg@n."""
    values, count = pass_at_k(correct, n, k), len(correct)
    sampled = None
    if n > 1:
        of_problems = _sampling_variances(n, k)[np.asarray(correct, dtype=np.int64)]
        sampled = float(of_problems.sum()) / count**2 * n / (n - 1)
    drawn = float(values.var(ddof=1)) / count if count > 1 else None
    return Estimate(float(values.mean()), count, count * n, drawn, sampled)


def majority_estimate(groups: Sequence[Sequence[Sample | StoredSample]]) -> Estimate | None:
    """Estimate maj@n: how often a problem's commonest answer is right, with ties broken at random.

    None unless there are answers, and all of them have their votes.
    """
    answered = [sample for samples in groups for sample in samples if sample.extracted]
    if not answered or any(sample.vote is None for sample in answered):
        return None
    values = np.zeros(len(groups))
    for number, samples in enumerate(groups):
        votes = Counter((sample.vote, sample.correct) for sample in samples if sample.vote is not None)
        winners = [is_correct for (_, is_correct), count in votes.items() if count == max(votes.values())]
        values[number] = np.mean(winners or [False])
    drawn = float(values.var(ddof=1)) / len(groups) if len(groups) > 1 else None
    return Estimate(float(values.mean()), len(groups), sum(map(len, groups)), drawn, None)


def mean_estimate(parts: Sequence[Estimate]) -> Estimate:
    """Return the unweighted mean over sets, as papers report it: every set counts the same, whatever its size."""

    def combined(variances: list[float | None], draws: list[int]) -> float | None:
        known = [
            variance or _variance_without_spread(part.value, count)
            for part, variance, count in zip(parts, variances, draws, strict=True)
            if variance is not None
        ]
        return sum(known) / len(parts) ** 2 if len(known) == len(parts) else None

    return Estimate(
        sum(part.value for part in parts) / len(parts),
        sum(part.problems for part in parts),
        sum(part.samples for part in parts),
        combined([part.problem_variance for part in parts], [part.problems for part in parts]),
        combined([part.sample_variance for part in parts], [part.samples for part in parts]),
    )


def reported_ks(n: int) -> list[int]:
    """Return the k at which pass@k is reported for n samples: 2, 4, 8 and so on, and n."""
    return sorted({n} | {2**i for i in range(1, n.bit_length()) if 2**i <= n})


def _of_counts(n: int, k: int) -> np.ndarray:  # f64[n + 1]
    return np.array([1 - comb(n - c, k) / comb(n, k) for c in range(n + 1)])


def _sampling_variances(n: int, k: int) -> np.ndarray:  # f64[n + 1]
    """Return the estimate's variance for each c, with a binomial number of right samples at the rate c / n."""
    values, i = _of_counts(n, k), np.arange(n + 1)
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
