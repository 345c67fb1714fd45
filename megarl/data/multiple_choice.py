"""Give the prompts of multiple-choice rows their lettered options, and their ground truths a letter."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property
from itertools import islice

from megarl.config import DataConfig
from megarl.data.benchmarks import UnusableRow
from megarl.data.columns import has, listed
from megarl.data.missing_options import LETTER_ANSWERS, SEARCHED, SHORT_ANSWERS, MissingOptions, is_unexplained_letter
from megarl.data.options import OptionColumns, lettered, likely_kinds, option_columns, reading, whole_numbers
from megarl.data.placeholders import LETTERED
from megarl.data.problems import Problem
from megarl.data.shown import Gaps, is_placed, shown_text, with_appended
from megarl.data.unusable import ERROR_VALUE
from megarl.rewards.choices import Options, inline_options, letters_of, plain, with_text
from megarl.runtime.terminal import findings_of
from megarl.types import UserError

INSTRUCTION = "\n\nPut the letter of the right option in \\boxed{}."
BETWEEN_OPTIONS = r"\W.{0,7}"  # in a list without letters
MEANINGS = {"index0": "an index from 0", "index1": "an index from 1", "text": "an option's text", "letter": "a letter"}


class MultipleChoice:
    """Checks the problems of one source. `scan` reads them anew, to tell what kind of ground truths they have.

    Only if it `completes` does it change problems or refuse rows. `compares`: the reward needs the right option.
    """

    def __init__(
        self,
        data: DataConfig,
        gaps: Gaps,
        scan: Callable[[], Iterable[Problem]],
        *,
        completes: bool,
        compares: bool,
        asks_for_box: bool,
    ) -> None:
        self._data, self._gaps, self._scan = data, gaps, scan
        self._completes, self._compares, self._asks_for_box = completes, compares, asks_for_box
        self._taken = (data.prompt_key, data.answer_key or "")
        self._chosen = OptionColumns((data.options_key,)) if data.options_key else None
        self._ending = "\n" if re.search(r"\{problem\}[^\n]", data.prompt_template) else ""
        self._missing = MissingOptions(data, gaps)

    def checked(self, where: str, problem: Problem) -> Problem:
        """Return the problem with its options. Raises UnusableRow, or UserError if an index could mean two options."""
        if columns := self._columns(problem):
            options, labels = columns.read(problem.row, problem.text, problem.answer)
            if options and (not columns.is_doubtful or self._kinds_fit(columns)):
                return self._with_options(where, problem, columns, options, labels)
            if self._completes and not columns.is_doubtful:
                self._check_needs_none(where, problem, columns)
        if self._compares and problem.answer in SHORT_ANSWERS and not problem.images:
            self._missing.add(where, problem)
        return problem

    def report(self) -> None:
        self._missing.report(may_refuse=self._completes)

    def _columns(self, problem: Problem) -> OptionColumns | None:
        return self._chosen or option_columns(tuple(problem.row), self._taken)

    def _votes(self, limit: int | None = None) -> Iterator[tuple[str, Options, tuple[str, ...]]]:
        for problem in islice(self._scan(), limit):
            columns = self._columns(problem)
            if columns and (row_options := columns.read(problem.row, problem.text, problem.answer))[0]:
                yield problem.answer.strip(), *row_options

    def _vote(self, limit: int | None = None) -> list[str]:
        if self._data.choice_answer != "auto":
            return [self._data.choice_answer]
        kinds: list[str] = []
        findings_of(lambda: kinds.extend(likely_kinds(self._votes(limit))))  # reading repeats the source's warnings
        return kinds

    @cached_property
    def _kinds(self) -> list[str]:
        return self._vote() if self._data.answer_key else []

    @cached_property
    def _begins_with_indices(self) -> bool:
        return any(kind.startswith("index") for kind in self._vote(SEARCHED)[:1])

    def _kinds_fit(self, columns: OptionColumns) -> bool:
        """Return whether columns such as A, B and C are options, and not operands or earlier answers."""
        takes_indices = len(columns.names[0]) > 1 or columns.names[:3] == ("A", "B", "C")
        return any(kind == "letter" or takes_indices and kind != "text" for kind in self._kinds[:1])

    def _with_options(
        self, where: str, problem: Problem, columns: OptionColumns, options: Options, labels: tuple[str, ...]
    ) -> Problem:
        shown, name = shown_text(self._data, problem), ", ".join(columns.names)
        inline = _lettered_in(shown, options)
        answer, kind, right = self._ground_truth(problem, columns, options, labels, bool(inline))
        if kind is None and self._compares and answer:
            if not inline:
                fault = f"lack the column {name}, as the ground truths name none of its options"
                self._gaps.add(where, fault, "check data.answer_key", answer)
            return problem
        if not inline and self._is_listed(shown, kind, options, labels):
            return problem
        can_append = "{problem}" in self._data.prompt_template and not is_placed(self._data, columns.names)
        if not self._completes or not (inline or can_append):
            self._add_gap(where, columns, kind, bool(inline))
            return problem.replaced(options=inline or options) if kind == "letter" and not labels else problem
        if not columns.has_distractors and len(self._kinds) > 1:
            meanings, values = " or ".join(MEANINGS[kind] for kind in self._kinds), " or ".join(self._kinds)
            raise UserError(
                f"{where}: the ground truth {answer!r:.40} may be {meanings} for the column {name}, and the rows of "
                f"{self._gaps.setting} don't tell which; set data.choice_answer to {values}"
            )
        if inline and inline != options and kind != "letter":  # the prompt has them in another order
            right = frozenset(place for index in right for place in with_text(options[index], inline)[:1])
        self._check_options(where, name, answer, inline or options, right)
        if not inline:
            instruction = INSTRUCTION if self._asks_for_box and "boxed" not in shown else ""
            problem = with_appended(problem, f"\n\n{lettered(options)}{instruction}{self._ending}")
        is_response = not self._compares and kind in ("text", "letter") and answer not in labels
        if is_response or not right:
            return problem.replaced(options=inline or options)
        letters = letters_of({*right})
        return problem.replaced(answer=letters, ground_truth=letters, options=inline or options)

    def _ground_truth(
        self, problem: Problem, columns: OptionColumns, options: Options, labels: tuple[str, ...], is_lettered: bool
    ) -> tuple[str, str | None, frozenset[int]]:
        """Return the text that names the right options, its kind and their places.

        A row may have a letter or a text although its source has another kind; a number is never taken for another.
        """
        answer = problem.answer.strip()
        if not columns.has_distractors:
            usual = self._kinds[0] if self._kinds else None
        elif is_lettered and answer in LETTER_ANSWERS:
            usual = "letter"
        else:
            usual, answer = "text", columns.right_text(problem.row, answer)
        if usual is None:
            return answer, None, frozenset()
        for kind in (usual, "letter") if whole_numbers(answer) else (usual, "letter", "text"):
            if right := reading(kind, answer, options, labels):
                return answer, kind, right
        return answer, usual, frozenset()

    def _is_listed(self, shown: str, kind: str | None, options: Options, labels: tuple[str, ...]) -> bool:
        """Return whether the prompt lists the options without letters, in a way that its ground truth fits."""
        if options[0] not in shown or options[-1] not in shown:
            return False
        entries = [*map(re.escape, options)]
        asks_for_index = re.search(r"(?i)\bindex\b", f"{self._data.prompt_template} {self._data.system_prompt}")
        if kind == "letter" or kind in ("index0", "index1") and not asks_for_index:
            numbers = labels if kind == "letter" else [str(place + int(kind[-1])) for place in range(len(options))]
            entries = [rf"{number} ?[).:\]] +{entry}" for number, entry in zip(numbers, entries, strict=False)]
        return bool(entries and re.search(rf"(?s)(?<!\w){BETWEEN_OPTIONS.join(entries)}(?!\w)", shown))

    def _add_gap(self, where: str, columns: OptionColumns, kind: str | None, is_lettered: bool) -> None:
        name, placed = ", ".join(columns.names), is_placed(self._data, columns.names)
        placeholder = f"{{row.{name}{LETTERED}}}" if len(columns.names) == 1 else "them, with letters,"
        fix = self._gaps.fix(f"write {placeholder} in data.prompt_template")
        if not (is_lettered or placed):
            self._gaps.add(where, f"lack the options in the column {name}", fix)
        elif self._compares and kind == "letter" and not is_lettered:
            self._gaps.add(where, f"show the column {name} without the letters that the ground truths name", fix)
        elif self._compares and kind in ("index0", "index1"):
            self._gaps.add(where, f"don't say that the answer is {MEANINGS[kind]} for the column {name}", fix)

    def _check_options(self, where: str, name: str, answer: str, options: Options, right: frozenset[int]) -> None:
        if self._compares and answer and not any(options[place] for place in right):
            raise UnusableRow(
                f"{where}: the ground truth {answer!r:.40} is none of the {len(options)} options in {name}"
            )
        for text in options:
            if text.startswith("#") and ERROR_VALUE.fullmatch(text):
                raise UnusableRow(f"{where}: an option in {name} is a spreadsheet's error value, {text!r}")

    def _check_needs_none(self, where: str, problem: Problem, columns: OptionColumns) -> None:
        """Raise UnusableRow if a row without options has a letter or an index as its ground truth."""
        name = ", ".join(columns.names)
        if self._chosen and not has(problem.row, name):
            raise UnusableRow(f"{where} has no column '{name}' (data.options_key); it has: {listed(problem.row)}")
        may_name_one = self._compares and problem.answer in SHORT_ANSWERS and not problem.images
        if may_name_one and (
            self._begins_with_indices if problem.answer.isdecimal() else is_unexplained_letter(self._data, problem)
        ):
            raise UnusableRow(f"{where}: the ground truth {problem.answer!r} names an option, but {name} holds none")
        cell = problem.row.get(name)
        if isinstance(cell, str) and " " in cell.strip() and cell.strip() not in shown_text(self._data, problem):
            fix = f"separate its options by |, or add {{row.{name}}} to data.prompt_template"
            self._gaps.add(where, f"lack the column {name}, which is not a list", fix, cell)


def _lettered_in(shown: str, options: Options) -> Options:
    """Return the options in the order in which the prompt letters them; none if it doesn't."""
    if len(inline := inline_options(shown)) < len(options):
        return ()
    written, texts = ([re.sub(r"\s", "", plain(text)).casefold()[:30] for text in side] for side in (inline, options))
    in_place = sum(text == other for text, other in zip(texts, written, strict=False))
    anywhere = sum(text in written for text in texts)
    if anywhere * 2 < len(options):
        return ()
    return options if in_place >= anywhere else inline
