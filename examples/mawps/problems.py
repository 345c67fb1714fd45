"""MAWPS and SVAMP as the study uses them, their overlap, and the baselines that need no training."""

import hashlib
import json
import operator
import re
from collections import Counter
from collections.abc import Iterable
from itertools import permutations
from pathlib import Path
from typing import Any, NamedTuple

from megarl.data.decontamination import Overlaps, digest
from megarl.data.sources import Rows
from megarl.types import UserError

APPLY = {"+": operator.add, "-": operator.sub, "*": operator.mul, "/": operator.truediv}
PLACES = {"first": 0, "second": 1, "second to last": -2, "last": -1}
MOST_WORDS = 40  # of a training problem: TRL pads a step's prompts to the longest
# The columns of a question's parts and of its answer, in the copies that we know.
LAYOUTS = ((("input",), "target"), (("Body", "Question"), "Answer"), (("question",), "result_float"))


class Problem(NamedTuple):
    question: str
    answer: float

    @property
    def numbers(self) -> list[float]:
        return [float(number) for number in re.findall(r"\d+(?:\.\d+)?", self.question)]


def read(option: str, source: str) -> list[Problem]:
    """Return the distinct problems of a file, or of a hub data set as NAME:SPLIT+SPLIT, ordered by their hashes."""
    name, splits = source, "train"
    if ":" in source and not Path(source).exists():
        name, splits = source.rsplit(":", 1)
    problems = {}
    for split in splits.split("+"):
        for where, row in Rows(option, name, split=split):
            problem = _problem_of(where, row)
            problems[digest(problem.question)] = problem
    return [problems[key] for key in sorted(problems)]


def _problem_of(where: str, row: dict[str, Any]) -> Problem:
    for parts, answer in LAYOUTS:
        if row.keys() >= {*parts, answer}:
            return Problem(" ".join(row[part].strip() for part in parts), float(row[answer]))
    expected = "; or ".join(", ".join([*parts, answer]) for parts, answer in LAYOUTS)
    raise UserError(f"{where} has the columns {', '.join(row)}; use a copy with {expected}")


def equation(problem: Problem) -> str | None:
    """Return one operation on two whole numbers of the question that gives its answer, if that is whole too."""
    if all(number % 1 == 0 for number in (problem.answer, *problem.numbers)):
        for left, right in permutations(problem.numbers, 2):
            for sign, apply in APPLY.items():
                if right and apply(left, right) == problem.answer:
                    return f"{left:.0f} {sign} {right:.0f} = {problem.answer:.0f}"
    return None


def training_problems(mawps: list[Problem], svamp: list[Problem]) -> tuple[list[Problem], dict[str, int]]:
    """Return the short one-step problems of MAWPS that overlap with none of SVAMP, and the counts on the way."""
    held_out = Overlaps()
    for index, problem in enumerate(svamp):
        held_out.add(str(index), problem.question)
    texts = {digest(problem.question) for problem in svamp}
    same = {problem for problem in mawps if digest(problem.question) in texts}
    matches = same | {problem for problem in mawps if held_out.find(problem.question)}
    kept = [
        problem
        for problem in mawps
        if problem not in matches and equation(problem) and len(problem.question.split()) <= MOST_WORDS
    ]
    counts = {
        "mawps": len(mawps),
        "svamp": len(svamp),
        "same_text": len(same),
        "overlapping": len(matches),
        "train": len(kept),
    }
    return kept, counts


def with_examples(template: str, train: list[Problem]) -> str:
    """Return the prompt template after the first addition, subtraction and multiplication that has two numbers."""
    solved = ""
    for sign in "+-*":
        example = next(problem for problem in train if len(problem.numbers) == 2 and sign in equation(problem))
        solved += f"{template.format(problem=example.question)} {equation(example)}\n\n"
    return solved + template


def fixed_rules(problems: list[Problem]) -> dict[str, list[bool]]:
    """Return which problems each rule solves that reads no word: a constant, or one operation on the numbers at two
    places, with the larger number first."""
    ((constant, _),) = Counter(problem.answer for problem in problems).most_common(1)
    rules = {f"always {constant:g}": [problem.answer == constant for problem in problems]}
    for sign in APPLY:
        for left, right in (("first", "second"), ("first", "last"), ("second to last", "last")):
            places = PLACES[left], PLACES[right]
            rules[f"{left} {sign} {right}"] = [_solves(problem, sign, places) for problem in problems]
    return rules


def _solves(problem: Problem, sign: str, places: tuple[int, int]) -> bool:
    if len(problem.numbers) < 2:
        return False
    smaller, larger = sorted(problem.numbers[place] for place in places)
    return smaller > 0 and APPLY[sign](larger, smaller) == problem.answer


def fingerprint(problems: Iterable[Problem]) -> str:
    return hashlib.sha256(json.dumps([*problems]).encode()).hexdigest()[:16]


def write(file: Path, problems: Iterable[Problem]) -> None:
    rows = ({"question": problem.question, "answer": f"{problem.answer:.15g}"} for problem in problems)
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
