"""Compare two evaluations problem by problem: those of two folders, or the first and the last of one run."""

from collections import Counter
from collections.abc import Hashable
from dataclasses import dataclass
from statistics import fmean
from typing import Any

import numpy as np

from megarl.commands.report.runs import Run
from megarl.samples.reader import SampleFile, read_samples
from megarl.samples.table import StoredGroup, StoredSample, by_prompt
from megarl.study.statistics import difference
from megarl.types import RewardStatus

BYTES = 16_000_000  # of the responses in all comparisons of a page
FIELDS = ("sample", "status", "reward", "tokens", "extracted", "reason", "response", "turns", "unread")
Side = tuple[int, SampleFile]  # the number of a run, and one of its evaluations


@dataclass
class Pair:
    """A problem that both sides have measured."""

    groups: tuple[StoredGroup, StoredGroup]
    values: tuple[float, float]  # the shares of correct samples, or the mean scores
    is_score: bool

    @property
    def change(self) -> float:
        return self.values[1] - self.values[0]


def comparisons(runs: list[Run]) -> list[dict[str, Any]]:
    """Compare each run's last evaluation with the first run's, or a single run's last with its first."""
    evaluations = [[(number, file) for file in run.sample_files("eval")] for number, run in enumerate(runs)]
    sides = [of_run[-1] for of_run in evaluations if of_run]
    if len(runs) == 1 and len(evaluations[0]) > 1:
        sides.insert(0, evaluations[0][0])
    if len(sides) < 2:
        return []
    baseline = by_prompt(read_samples(sides[0][1]))
    return [_compare(sides[0], baseline, side, BYTES // (len(sides) - 1)) for side in sides[1:]]


def _compare(left: Side, baseline: list[StoredGroup], right: Side, budget: int) -> dict[str, Any]:
    compared = by_prompt(read_samples(right[1]))
    repeated = {text for groups in (baseline, compared) for text, n in Counter(map(_text, groups)).items() if n > 1}
    before = {_identity(group, repeated): group for group in baseline}
    shared = [(before[key], group) for group in compared if (key := _identity(group, repeated)) in before]
    rows = (row for groups in shared for group in groups for row in group)
    unjudged = {row.set for row in rows if row.status is RewardStatus.SCORED}
    pairs = []
    for groups in shared:
        is_score = any(group[0].set in unjudged for group in groups)
        old, new = ([_value(row, is_score) for row in group if row.reward is not None] for group in groups)
        if old and new:
            pairs.append(Pair(groups, (fmean(old), fmean(new)), is_score))
    sets = dict.fromkeys(pair.groups[1][0].set for pair in pairs)
    return {
        "sides": [{"run": number, "step": file.step} for number, file in (left, right)],
        "sets": [_of_set(name, [pair for pair in pairs if pair.groups[1][0].set == name]) for name in sets],
        "unpaired": len(baseline) + len(compared) - 2 * len(shared),
        "unmeasured": len(shared) - len(pairs),
        "problems": _problems(pairs, budget),
    }


def _text(group: StoredGroup) -> Hashable:
    return group[0].prompt, *(image["digest"] for image in group[0].images or ())


def _identity(group: StoredGroup, repeated: set[Hashable]) -> Hashable:
    """Problems are paired by their text, since ids may be line numbers. Those with the same text also need one id."""
    text, row = _text(group), group[0]
    return (text, row.set, row.row_id or row.prompt_id) if text in repeated else text


def _value(row: StoredSample, is_score: bool) -> float:
    return (row.reward or 0.0) if is_score else float(row.correct)


def _of_set(name: str, pairs: list[Pair]) -> dict[str, Any]:
    left, right = np.array([pair.values for pair in pairs]).T
    change, is_score = difference(right[None], left[None]), pairs[0].is_score
    return {
        "set": name,
        "is_score": is_score,
        "values": [left.mean(), right.mean()],
        "difference": change.shown("{:+.3f}") if is_score else change.shown("{:+.1f}", times=100),
        "problems": len(pairs),
        "worse": int((right < left).sum()),
        "better": int((right > left).sum()),
    }


def _problems(pairs: list[Pair], budget: int) -> list[dict[str, Any]]:
    """List the problems, the largest change first. If the responses exceed the budget, each side shows only the one
    that explains the change, and the problems with the smallest changes show none."""
    fits = sum(_size(row) for pair in pairs for group in pair.groups for row in group) <= budget
    problems = []
    for pair in sorted(pairs, key=lambda pair: (-abs(pair.change), pair.change)):
        shown = [
            sorted(group, key=lambda row: (row.reward is None, sign * _value(row, pair.is_score)))[
                : None if fits else 1
            ]
            for group, sign in zip(pair.groups, (-1, 1) if pair.change <= 0 else (1, -1), strict=True)
        ]
        budget -= sum(_size(row) for group in shown for row in group)
        first = pair.groups[1][0]
        problems.append(
            {"set": first.set, "id": first.row_id or first.prompt_id, "prompt": first.prompt, "answer": first.answer}
            | {"images": first.images or [], "values": pair.values, "is_score": pair.is_score}
            | {"responses": [[*map(_shown, group)] if budget >= 0 else [] for group in shown]}
        )
    return problems


def _size(row: StoredSample) -> int:
    return len(row.response) * (2 if row.turns else 1)


def _shown(row: StoredSample) -> dict[str, Any]:
    return {name: getattr(row, name) for name in FIELDS}
