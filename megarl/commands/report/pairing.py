"""Pairs the problems of two evaluations, and says whether the second is better."""

from collections import Counter
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from math import isinf
from typing import Literal, NamedTuple

from megarl.monitoring.problem_values import ProblemValues, numbered, pass_values, score_values, without_repeats
from megarl.rewards.tally import tally
from megarl.samples.table import StoredGroup, problem_identity
from megarl.study.statistics import Interval, difference

Conclusion = Literal["better", "worse", "not significant", "incomplete", "too few problems"]


class Pair(NamedTuple):
    before: StoredGroup
    after: StoredGroup


@dataclass(frozen=True)
class Gain:
    """The second evaluation minus the first, on the problems that both have measured."""

    interval: Interval | None  # which also covers any missing verdicts; None: no problem is measured
    conclusion: Conclusion  # "incomplete": the missing verdicts could decide it
    problems: int  # distinct ones

    def shown(self, is_score: bool) -> str:
        if self.interval is None:
            return "?"
        form, times = ("{:+.3f}", 1) if is_score else ("{:+.1f}", 100)
        if isinf(self.interval.high or 0):
            return form.format(times * self.interval.mean)
        return self.interval.shown(form, times)


def paired(first: Sequence[StoredGroup], second: Sequence[StoredGroup]) -> list[Pair]:
    """Return the problems that both have, in the order of the second."""
    repeated = {text for groups in (first, second) for text, n in Counter(map(_text, groups)).items() if n > 1}
    before = {_key(group, repeated): group for group in first}
    return [Pair(before[key], group) for group in second if (key := _key(group, repeated)) in before]


def _text(group: StoredGroup) -> Hashable:
    return group[0].prompt, *(image["digest"] for image in group[0].images or ())


def _key(group: StoredGroup, repeated: set[Hashable]) -> Hashable:
    """Problems are paired by their text, since ids may be line numbers. Those with the same text also need one id."""
    text, row = _text(group), group[0]
    return (text, row.set, row.row_id or row.prompt_id) if text in repeated else text


def values_of(groups: Sequence[StoredGroup], is_score: bool) -> ProblemValues:
    return score_values(groups) if is_score else pass_values([*map(tally, groups)], 1)


def gain_of(pairs: Sequence[Pair], before: ProblemValues, after: ProblemValues) -> Gain:
    """Return the gain, from the values of each side's problems. It is better or worse only if that holds whatever the
    missing verdicts are."""
    measured, due = before.is_measured & after.is_measured, before.counts & after.counts
    if not measured.any():
        return Gain(None, "incomplete" if due.any() else "too few problems", 0)
    numbers = numbered([problem_identity(pair.after[0]) for pair in pairs])[measured]
    old, new = (without_repeats(side.value[measured], numbers) for side in (before, after))
    observed = difference(new[None], old[None])
    worst = float((after.minimum - before.maximum)[due].mean())
    best = float((after.maximum - before.minimum)[due].mean())
    is_complete = worst == best
    interval = observed if is_complete else observed.widened(observed.mean - worst, best - observed.mean)
    if interval.low is None or interval.high is None:
        return Gain(interval, "too few problems", len(old))
    if interval.low > 0 or interval.high < 0:
        return Gain(interval, "better" if interval.low > 0 else "worse", len(old))
    return Gain(interval, "not significant" if is_complete else "incomplete", len(old))
