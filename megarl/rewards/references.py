"""Find, before a run, references that the reward can never match. Of a large data set, a fixed sample is checked."""

from __future__ import annotations

import random
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from fractions import Fraction
from itertools import combinations
from typing import TYPE_CHECKING

from megarl.rewards.countdown import parse_reference
from megarl.rewards.extraction import boxed_answer
from megarl.rewards.math import reference_answer
from megarl.rewards.math.comparison import _ASCENDING_DIGITS
from megarl.rewards.math.guards import guard
from megarl.rewards.pool import RewardPool
from megarl.types import RewardStatus, UserError

if TYPE_CHECKING:
    from megarl.data.problems import Problem

# How many distinct references of a split are checked, besides plain numbers.
CHECKED = {"math": 5000, "math_verify": 100, "verl_math_verify": 100, "countdown": 300}
MOST_NUMBERS = 4  # of a countdown problem that is searched for a solution

_NUMBER = re.compile(r"-?[0-9]{1,30}(?:\.[0-9]{1,30})?")
_SENTENCE = re.compile(r"(?:(?<![\\A-Za-z])[A-Za-z]{2,}\b[^A-Za-z]+){6}")
_MAPPING = re.compile(r"""\{\s*["'][^"']*["']\s*:""")


class _VerbatimOnly(str):
    """The reason for a reference that only a verbatim copy matches; with any other reason, nothing does."""


def report_unmatchable(reward: str, split: str, problems: Iterable[Problem]) -> list[str]:
    """Return one warning per source with such references. Raises UserError if most of a source can never be matched."""
    sources: dict[str, dict[str, str]] = defaultdict(dict)  # source -> reference -> its first row
    for problem in problems:
        sources[problem.source].setdefault(problem.answer, problem.id)
    warnings = []
    with RewardPool(reward=reward) as pool:  # starts a worker only when asked
        for rows in sources.values():
            warnings += _decimal_commas(split, rows) if reward == "math" else []
            others = [reference for reference in rows if not _NUMBER.fullmatch(reference)]
            size = min(len(others), max(CHECKED[reward] // len(sources), 20))
            sample = [others[place] for place in sorted(random.Random(0).sample(range(len(others)), size))]
            found = {reference: why for reference in sample if (why := _REASONS[reward](reference, pool))}
            never = [reference for reference, why in found.items() if not isinstance(why, _VerbatimOnly)]
            if not found:
                continue
            first = (never or list(found))[0]
            checked = f"{len(rows)} distinct" if size == len(others) else f"{size} sampled"
            message = (
                f"{rows[first]} (data.{split}): reward.name={reward} can't match the ground truth {first[:60]!r} "
                f"({found[first]}), nor {len(found) - 1} more of {checked} ground truths of its source; correct "
                "these rows, or extract their answers with data.answer_pattern"
            )
            if len(never) / size * len(others) > len(rows) / 2:
                raise UserError(message)
            warnings.append(message)
    return warnings


def _decimal_commas(split: str, rows: dict[str, str]) -> list[str]:
    """Warn if a source seems to have decimal commas, of which some are read as lists."""
    commas = [reference for reference in rows if "," in reference]
    lists = [reference for reference in commas if _ASCENDING_DIGITS.fullmatch(reference)]
    if not 0 < len(lists) < len(commas) or not all(re.fullmatch(r"-?\d+,\d+", reference) for reference in commas):
        return []
    first = lists[0]
    return [
        f"{rows[first]} (data.{split}): reward.name=math reads {first} as a list, and {len(lists) - 1} more like it, "
        f"although other answers have a decimal comma; write {first.replace(',', '.')}"
    ]


def _of_math(reference: str, _: RewardPool) -> str | None:
    wanted = reference_answer(reference)
    if not wanted or boxed_answer(rf"\boxed{{{wanted} }}") != wanted:
        return "it is empty or its braces are unbalanced, so no box can hold it"
    if _MAPPING.match(wanted):
        return "it is a mapping"
    if re.search(r"[\x08\x0c]|\t(?:imes|ext|heta|an\b|frac)", reference):
        return "a backslash was read as an escape character"
    reason = "a sentence without one clear answer" if _SENTENCE.search(wanted[:1024]) else guard(wanted)
    return reason and _VerbatimOnly(f"only a verbatim copy matches: {reason}")


def _of_math_verify(reference: str, pool: RewardPool) -> str | None:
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
