"""Compare two evaluations problem by problem: those of two folders, or the first and the last of one run."""

from dataclasses import dataclass
from itertools import chain, compress
from typing import Any

from megarl.commands.report.pairing import Pair, gain_of, paired, values_of
from megarl.commands.report.runs import Run
from megarl.rewards.tally import count_abstentions, is_only_scored, tally
from megarl.samples.figures import left_out
from megarl.samples.reader import SampleFile, read_samples
from megarl.samples.table import StoredGroup, StoredSample, by_prompt

BYTES = 16_000_000  # of the responses in all comparisons of a page
FIELDS = ("sample", "status", "reward", "tokens", "extracted", "reason", "response", "turns", "unread")
Side = tuple[int, SampleFile]  # the number of a run, and one of its evaluations


@dataclass
class Measured:
    """A problem that both sides have measured."""

    groups: Pair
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
    pairs = paired(baseline, compared)
    of_sets: dict[str, list[Pair]] = {}
    for pair in pairs:
        of_sets.setdefault(pair.after[0].set, []).append(pair)
    sets, measured = [], []
    for name, of_set in of_sets.items():
        summary, problems = _of_set(name, of_set)
        sets.append(summary)
        measured += problems
    return {
        "sides": [{"run": number, "step": file.step} for number, file in (left, right)],
        "sets": sets,
        "unpaired": len(baseline) + len(compared) - 2 * len(pairs),
        "unmeasured": len(pairs) - len(measured),
        "problems": _problems(measured, budget),
    }


def _value(row: StoredSample, is_score: bool) -> float:
    return (row.reward or 0.0) if is_score else float(row.correct)


def _of_set(name: str, pairs: list[Pair]) -> tuple[dict[str, Any], list[Measured]]:
    """Return a set's row in the page's table, and its problems that both sides have measured."""
    sides = [*zip(*pairs, strict=True)]
    rows = [[*chain(*groups)] for groups in sides]
    is_score = any(map(is_only_scored, rows))
    before, after = (values_of(groups, is_score) for groups in sides)
    gain, is_measured = gain_of(pairs, before, after), before.is_measured & after.is_measured
    old, new = before.value[is_measured], after.value[is_measured]
    values = zip(old.tolist(), new.tolist(), strict=True)
    problems = [Measured(pair, both, is_score) for pair, both in zip(compress(pairs, is_measured), values, strict=True)]
    summary = {
        "set": name,
        "is_score": is_score,
        "values": [old.mean(), new.mean()] if problems else [None, None],
        "left_out": [left_out(tally(side).missing, count_abstentions(side, not is_score)) for side in rows],
        "difference": gain.shown(is_score),
        "conclusion": gain.conclusion,
        "problems": gain.problems,
        "worse": int((new < old).sum()),
        "better": int((new > old).sum()),
    }
    return summary, problems


def _problems(pairs: list[Measured], budget: int) -> list[dict[str, Any]]:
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
