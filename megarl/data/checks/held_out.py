"""Find the training problems that are copies of evaluation problems.

A copy has the same answer, columns, tools and images, and the same text but for instructions, spacing, case and
typesetting. A long text may also differ in a few words, if it has the same numbers.
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Set
from difflib import SequenceMatcher
from functools import lru_cache
from typing import Any

from megarl.data.decontamination import Instructions, plain
from megarl.data.problems import Copy, Problem, Problems

_SAMPLED_ROWS = 1000  # of a source, to find its instructions
_SCREENED = 64  # up to so many evaluation problems with one answer, their clues are faster than a text's forms
_LONG_WORDS, _SAME_WORDS = 20, 0.9  # a text of so many words is nearly the same as one with this share of them
_TYPESETTING = re.compile(
    r"\\(?:left|right|displaystyle|(?:text|math)(?:bf|it|rm)?|q?quad)(?![a-z])|\\[(),;:! \[\]]|[$~]"
    r"|(?<=\\)(?:[dt](?=frac|binom)|[cl](?=dots))|(?<=[\w$)}])(?:[.,;:?](?=\s|\Z|\$|\\[])])| \?\Z)"
)
_BRACED = re.compile(r"\{\s*(\\?\w+)\s*\}")
_SPACING = re.compile(r"(?<![0-9]) | (?![0-9])")  # 1 1/2 isn't 11/2
_INTEGER = re.compile(r"0*([0-9]+)(?:\.0*)?")
_NUMBER, _WORD = re.compile(r"[0-9]+"), re.compile(r"[a-z]+")
_NOT_DIGITS = bytes(set(range(256)) - set(b"0123456789"))
_LABEL = re.compile(r"(?i)(\w+_)?(u?u?id|idx|index|split|source)|extra_info")  # columns in which copies differ


def trained_copies(train: Problems, evaluation: Problems, playing: Set[str] = frozenset()) -> list[Copy]:
    """Return each pair of a training problem and an evaluation problem that it is a copy of.

    `playing`: the tasks whose environment may make a problem out of any column.
    """
    by_answer = defaultdict[str, _Originals](_Originals)
    instructions = _instructions_of(evaluation)
    for problem in evaluation:
        by_answer[_answer_form(problem.answer)].add(problem, instructions[problem.source])

    copies, instructions = [], _instructions_of(train)
    for row, problem in enumerate(train):
        originals = by_answer.get(_answer_form(problem.answer))
        if originals is None:
            continue
        compares_rows = not problem.answer or problem.task in playing
        for original in originals.with_text_of(problem, instructions[problem.source]):
            if _has_same_content(problem, original, compares_rows):
                copies.append(Copy(row, problem.id, problem.source, original.id, original.source))
    return copies


class _Originals:
    """The evaluation problems that have one answer, by the forms of their texts."""

    def __init__(self) -> None:
        self._by_text = defaultdict[Any, list[Problem]](list)
        self._by_bare_text = defaultdict[Any, list[Problem]](list)
        self._by_numbers = defaultdict[Any, list[tuple[Problem, list[str]]]](list)
        self._clues: list[tuple[bytes, str]] = []  # digits and a word, which any copy of a problem has

    def add(self, problem: Problem, instructions: Instructions) -> None:
        for text in {problem.text, instructions.answered(problem.text)}:
            self._by_text[_form(text), problem.images].append(problem)
        bare_text = instructions.without(problem.text)
        self._by_bare_text[_form(bare_text), problem.images].append(problem)
        bare_text = _TYPESETTING.sub(" ", plain(bare_text))
        words, digits = _WORD.findall(bare_text), _digits(bare_text)
        self._by_numbers[*_NUMBER.findall(bare_text)].append((problem, words))
        self._clues.append((digits, max(words, key=len, default="") if len(digits) < 3 else ""))

    def with_text_of(self, problem: Problem, instructions: Instructions) -> Iterator[Problem]:
        if len(self._clues) <= _SCREENED:
            text = plain(problem.text)
            digits = _digits(text)
            if not any(clue in digits and word in text for clue, word in self._clues):
                return
        bare_text = instructions.without(problem.text)
        forms = {_form(text) for text in {problem.text, instructions.answered(problem.text)}}
        # Bare texts aren't compared with each other: in templated data, the common sentences may be the problem.
        matches = [self._by_text.get((form, problem.images), []) for form in {*forms, _form(bare_text)}]
        matches += [self._by_bare_text.get((form, problem.images), []) for form in forms]
        matches.append(self._nearly(plain(bare_text)))
        yield from {(original.source, original.id): original for match in matches for original in match}.values()

    def _nearly(self, text: str) -> list[Problem]:
        """Numbers that several problems have belong to a template, and tell nothing."""
        numbers = tuple(_NUMBER.findall(text))
        candidates = self._by_numbers.get(numbers, [])
        if len(numbers) < 2 or len(candidates) != 1:
            return []
        ((original, words),) = candidates
        matcher = SequenceMatcher(None, words, _WORD.findall(_TYPESETTING.sub(" ", text)), autojunk=False)
        return [original] if len(words) >= _LONG_WORDS and matcher.ratio() >= _SAME_WORDS else []


def _has_same_content(problem: Problem, original: Problem, compares_rows: bool) -> bool:
    if (problem.images, problem.tools) != (original.images, original.tools):
        return False
    if compares_rows:
        columns = {name: value for name, value in problem.row.items() if not _LABEL.fullmatch(name)}
        unread = {name: value for name, value in columns.items() if value not in (problem.text, [*problem.turns])}
        if not _agree(unread, original.row):
            return False
    return _agree(problem.fields, original.fields) and _agree(problem.columns, original.columns)


def _agree(columns: Mapping[str, Any], others: Mapping[str, Any]) -> bool:
    """An evaluation row needn't have all columns of a training row."""
    return all(columns[name] == others[name] for name in columns.keys() & others.keys())


def _form(text: str) -> str:
    return _SPACING.sub("", " ".join(_BRACED.sub(r"\1", _TYPESETTING.sub("", plain(text))).split()))


def _answer_form(answer: str) -> str:
    return _short_answer_form(answer) if len(answer) < 100 else answer


@lru_cache(maxsize=1 << 16)
def _short_answer_form(answer: str) -> str:
    integer = _INTEGER.fullmatch(answer)
    return integer[1] if integer else _form(answer)


def _digits(text: str) -> bytes:
    return text.encode("ascii", "ignore").translate(None, _NOT_DIGITS)


def _instructions_of(problems: Problems) -> dict[str, Instructions]:
    """Return each source's instructions, from evenly spaced rows."""
    instructions = {}
    for source, rows in problems.by_source().items():
        sampled = rows[:: max(len(rows) // _SAMPLED_ROWS, 1)]
        instructions[source] = Instructions(problems[row].text for row in sampled)
    return instructions
