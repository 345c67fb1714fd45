"""Find, before a run, references that the reward can never match. Of a large data set, a fixed sample is checked."""

from __future__ import annotations

import random
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from fractions import Fraction
from itertools import combinations
from typing import Protocol

from megarl.rewards.countdown import parse_reference
from megarl.rewards.math import fast_verdict, reference_answer
from megarl.rewards.math.cells import ambiguity, cell_value
from megarl.rewards.math.comparison import _ASCENDING_DIGITS
from megarl.rewards.math.guards import guard
from megarl.rewards.math.ranges import range_of
from megarl.rewards.math.reference import fits_no_box
from megarl.rewards.math.stored import structure_of
from megarl.rewards.pool import RewardPool
from megarl.runtime.chance import FALSE_ALARM, shows_more_than
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import harmful
from megarl.types import RewardStatus

# How many distinct references of a split are checked, besides plain numbers.
CHECKED = {"math": 5000, "math_verify": 100, "verl_math_verify": 100, "countdown": 300}
FEW_FORMULAS = 0.05  # up to this share of formulas, a source's ground truths may come from a spreadsheet
FEW_ROWS = 0.05  # of a source; if more can't be matched or may be misread, that is harmful
MOST_NUMBERS = 4  # of a countdown problem that is searched for a solution

_NUMBER = re.compile(r"-?[0-9]{1,30}(?:\.[0-9]{1,30})?")
_SENTENCE = re.compile(r"(?:(?<![\\A-Za-z])[A-Za-z]{2,}\b[^A-Za-z]+){6}")
_FORMULA = re.compile(r"[\\^]|\(.*,(?![0-9]{3}[,.)])")  # LaTeX, or a tuple
_THOUSANDS = re.compile(r"-?[1-9][0-9]{0,2},[0-9]{3}")
_DECIMAL_COMMA = re.compile(r"^\D*[0-9]+(?:(?:\.[0-9]{3})+,[0-9]+|(?:\.[0-9]{3}){2,}|,[0-9]{2}|,[05])\D*$")


class _VerbatimOnly(str):
    """The reason for a reference that only a verbatim copy matches; with any other reason, nothing does."""


class Answered(Protocol):
    """What is read of a problem."""

    @property
    def id(self) -> str: ...
    @property
    def source(self) -> str: ...
    @property
    def answer(self) -> str: ...
    @property
    def list_items(self) -> tuple[str, ...]: ...


def report_unmatchable(reward: str, split: str, problems: Iterable[Answered]) -> list[str]:
    """Return one warning per source with a few such references. More are harmful."""
    counts: dict[str, Counter[str]] = defaultdict(Counter)  # source -> reference -> its number of rows
    sources: dict[str, dict[str, str]] = defaultdict(dict)  # source -> reference -> its first row
    for problem in problems:
        for reference in problem.list_items or [problem.answer]:
            sources[problem.source].setdefault(reference, problem.id)
            counts[problem.source][reference] += 1
    warnings = []
    with RewardPool(reward=reward) as pool:  # starts a worker only when asked
        for source, rows in sources.items():
            others = [reference for reference in rows if not _NUMBER.fullmatch(reference)]
            if reward == "math":
                _check_decimal_commas(split, rows)
            if reward != "countdown":
                warnings += _ambiguous_cells(reward, split, rows, others, counts[source])
            sample = _Sample(counts[source], others, max(CHECKED[reward] // len(sources), 20))
            found = {reference: why for reference in sample.rows if (why := _REASONS[reward](reference, pool))}
            never = [reference for reference, why in found.items() if not isinstance(why, _VerbatimOnly)]
            if not found:
                continue
            first = (never or list(found))[0]
            checked = f"{len(rows)} distinct" if sample.is_whole else f"{len(sample.rows)} sampled"
            message = (
                f"{rows[first]} (data.{split}): reward.name={reward} can't match the ground truth {first[:60]!r} "
                f"({found[first]}), nor {len(found) - 1} more of {checked} ground truths of its source; correct "
                "these rows, or extract their answers with data.answer_pattern"
            )
            if sample.shows_many(never, FALSE_ALARM / len(sources)):
                harmful(Harmful.UNMATCHABLE_ANSWERS, message, f"data.{split}")
            else:
                warnings.append(message)
    return warnings


class _Sample:
    """All of a source's `references` if they are at most `size`; else those of so many random rows."""

    def __init__(self, counts: Counter[str], references: list[str], size: int) -> None:
        self.is_whole = len(references) <= size
        self.rows = Counter({reference: counts[reference] for reference in references})  # of each sampled reference
        self._few = max(FEW_ROWS * counts.total(), 1)
        self._population = self.rows.total()
        if not self.is_whole:
            drawn = random.Random(0).sample(range(len(references)), size, counts=[*self.rows.values()])
            self.rows = Counter(references[place] for place in sorted(drawn))

    def shows_many(self, references: list[str], chance: float) -> bool:
        """Return whether more than a few of the source's rows are like these references, but for this chance."""
        count = sum(self.rows[reference] for reference in references)
        if self.is_whole:
            return count > self._few
        return shows_more_than(self._few / self._population, count, self.rows.total(), chance)


def _check_decimal_commas(split: str, rows: dict[str, str]) -> None:
    """Report a source that seems to have decimal commas, of which some are read as lists."""
    commas = [reference for reference in rows if "," in reference]
    lists = [reference for reference in commas if _ASCENDING_DIGITS.fullmatch(reference)]
    decimals = [reference for reference in {*commas} - {*lists} if not _THOUSANDS.fullmatch(reference)]
    if not lists or not decimals or not all(re.fullmatch(r"-?\d+,\d+", reference) for reference in commas):
        return
    first = lists[0]
    harmful(
        Harmful.AMBIGUOUS_ANSWERS,
        f"{rows[first]} (data.{split}): reward.name=math reads {first} as a list, and {len(lists) - 1} more like it, "
        f"although other answers have a decimal comma; write {first.replace(',', '.')}, or {first.replace(',', ', ')} "
        "for a list",
        f"data.{split}",
    )


def _ambiguous_cells(
    reward: str, split: str, rows: dict[str, str], others: list[str], counts: Counter[str]
) -> list[str]:
    """Warn of cells that may be misread, in a source whose ground truths other than plain numbers are no formulas."""
    if sum(bool(_FORMULA.search(reference)) for reference in others) > len(rows) * FEW_FORMULAS:
        return []
    has_decimal_commas = any(_DECIMAL_COMMA.search(reference) for reference in others)
    candidates = rows if has_decimal_commas else others
    doubts = {reference: doubt for reference in candidates if (doubt := ambiguity(reference, has_decimal_commas))}
    if not doubts:
        return []
    first, *more = doubts
    also = f" ({len(more)} more ground truths are ambiguous: {', '.join(more[:5])})" if more else ""
    message = f"{rows[first]} (data.{split}): under reward.name={reward}, {first} {doubts[first]}{also}"
    if sum(counts[reference] for reference in doubts) <= FEW_ROWS * counts.total():
        return [message]
    harmful(Harmful.AMBIGUOUS_ANSWERS, message, f"data.{split}")
    return []


def _of_math(reference: str, _: RewardPool) -> str | None:
    if fits_no_box(reference):
        return "it is empty or its braces are unbalanced, so no box can hold it"
    wanted = reference_answer(reference)
    if structure := structure_of(wanted):
        return f"it is {structure}"
    items = wanted.split(", ") if len(wanted) < 200 else []
    if len(set(items)) > 1 and all(fast_verdict(item, items[0]) for item in items):
        return _VerbatimOnly("it lists spellings of one answer, but a response must give every item of a list")
    if re.search(r"[\x08\x0c]|\t(?:imes|ext|heta|an\b|frac)", reference):
        return "a backslash was read as an escape character"
    reason = "a sentence without one clear answer" if _SENTENCE.search(wanted[:1024]) else guard(wanted)
    return reason and _VerbatimOnly(f"only a verbatim copy matches: {reason}")


def _of_math_verify(reference: str, pool: RewardPool) -> str | None:
    if range_of(reference) or cell_value(reference) != reference:
        return _VerbatimOnly("it misreads ranges and a spreadsheet's number formats, unlike reward.name=math")
    (verdict,) = pool.grade([(rf"\boxed{{{reference_answer(reference)}}}", reference, False)])
    return None if verdict.status is RewardStatus.CORRECT else "it rejects the row's own answer in a box"


def _of_countdown(reference: str, _: RewardPool) -> str | None:
    numbers, target = parse_reference(reference)
    if len(numbers) > MOST_NUMBERS or Fraction(target) in _reachable([Fraction(number) for number in numbers]):
        return None
    return "no expression reaches the target"


def _reachable(numbers: list[Fraction]) -> Iterator[Fraction]:
    if len(numbers) == 1:
        yield numbers[0]
    for i, j in combinations(range(len(numbers)), 2):
        a, b, rest = numbers[i], numbers[j], numbers[:i] + numbers[i + 1 : j] + numbers[j + 1 :]
        for value in {a + b, a - b, b - a, a * b, *(x / y for x, y in ((a, b), (b, a)) if y)}:
            yield from _reachable([*rest, value])


_REASONS: dict[str, Callable[[str, RewardPool], str | None]] = {
    "math": _of_math,
    "math_verify": _of_math_verify,
    "verl_math_verify": _of_math_verify,
    "countdown": _of_countdown,
}
