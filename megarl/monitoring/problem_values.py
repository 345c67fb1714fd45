"""The result of each problem of an evaluation set, with the range that its missing verdicts leave open."""

from collections import Counter
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from math import comb, inf, nan
from statistics import fmean

import numpy as np

from megarl.rewards.tally import Tally, tally
from megarl.samples.figures import Figure
from megarl.samples.table import StoredSample
from megarl.types import Sample

Samples = Sequence[Sample | StoredSample]  # of one problem


@dataclass(frozen=True)
class ProblemValues:
    """Each field is f64[problems]. All three are NaN for a problem on which the reward has always abstained."""

    value: np.ndarray  # NaN if no sample has a verdict
    minimum: np.ndarray
    maximum: np.ndarray

    @classmethod
    def of(cls, rows: Sequence[tuple[float, float, float]]) -> ProblemValues:
        return cls(*np.array(rows, dtype=float).reshape(-1, 3).T)

    @property
    def is_measured(self) -> np.ndarray:  # bool[problems]
        return ~np.isnan(self.value)

    @property
    def counts(self) -> np.ndarray:
        """bool[problems]: whether a problem has a verdict, or should have one."""
        return ~np.isnan(self.minimum)

    def mean(self) -> Figure | None:
        """Return the mean over the problems; None if the reward has abstained on all."""
        if not self.counts.any():
            return None
        value = float(self.value[self.is_measured].mean()) if self.is_measured.any() else None
        return Figure(value, float(self.minimum[self.counts].mean()), float(self.maximum[self.counts].mean()))


def pass_values(tallies: Sequence[Tally], k: int) -> ProblemValues:
    """Return each problem's pass@k; k=1 gives its share of correct samples."""
    return ProblemValues.of([_pass_value(counts, k) for counts in tallies])


@lru_cache(maxsize=1 << 16)
def _pass_value(counts: Tally, k: int) -> tuple[float, float, float]:
    due = counts.judged + counts.missing
    value = pass_at_k(counts.correct, counts.judged, k)
    return value, pass_at_k(counts.correct, due, k), pass_at_k(counts.correct + counts.missing, due, k)


def pass_at_k(correct: int, n: int, k: int) -> float:
    """Return the chance that one of k of these n samples is right, or of all n if they are fewer; NaN without any.

    This is the unbiased estimate of Chen et al. 2021, 2107.03374, eq. 1.
    """
    k = min(k, n)
    return 1 - comb(n - correct, k) / comb(n, k) if n else nan


def majority_values(problems: Sequence[Samples]) -> ProblemValues | None:
    """Return how often each problem's commonest answer is right, with ties broken at random.

    None unless there are answers, and all of them have their votes.
    """
    answered = [sample for samples in problems for sample in samples if sample.extracted]
    if not answered or any(sample.vote is None for sample in answered):
        return None
    return ProblemValues.of([*map(_majority_value, problems)])


def _majority_value(samples: Samples) -> tuple[float, float, float]:
    """At worst, the missing verdicts join the commonest wrong answer; at best, the right one."""
    counts = tally(samples)
    voters = (sample for sample in samples if sample.vote is not None and not sample.correct and tally([sample]).wrong)
    wrong = sorted(Counter(sample.vote for sample in voters).values(), reverse=True) or [0]
    right = sum(sample.correct and sample.vote is not None for sample in samples)
    if not counts.judged:
        return (nan, 0.0, 1.0) if counts.missing else (nan, nan, nan)
    worst = [wrong[0] + counts.missing, *wrong[1:]]
    return _chance_to_win(right, wrong), _chance_to_win(right, worst), _chance_to_win(right + counts.missing, wrong)


def _chance_to_win(right: int, wrong: list[int]) -> float:
    return 1 / (1 + wrong.count(right)) if right and right >= max(wrong) else 0.0


def score_values(problems: Sequence[Sequence[StoredSample]]) -> ProblemValues:
    """Return each problem's mean score. A missing score could be any number."""
    rows = []
    for samples in problems:
        scores = [sample.reward for sample in samples if sample.reward is not None]
        mean = fmean(scores) if scores else nan
        rows.append((mean, -inf, inf) if tally(samples).missing else (mean, mean, mean))
    return ProblemValues.of(rows)


def numbered(identities: Sequence[Hashable]) -> np.ndarray:
    """Return i64[problems]: equal numbers for equal problems."""
    numbers: dict[Hashable, int] = {}
    return np.array([numbers.setdefault(identity, len(numbers)) for identity in identities], dtype=np.int64)


def without_repeats(values: np.ndarray, numbers: np.ndarray) -> np.ndarray:
    """Return one value for each distinct problem, from f64[problems] and their `numbered` identities.

    The mean stays the same, and its standard error becomes the cluster-robust one: copies aren't independent.
    """
    distinct, places = np.unique(numbers, return_inverse=True)
    if len(distinct) == len(values):
        return values
    mean = values.mean()
    return np.asarray(mean + np.bincount(places, values - mean) * (len(distinct) / len(values)))
