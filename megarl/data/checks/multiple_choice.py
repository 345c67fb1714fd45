"""Give the prompts of multiple-choice rows their lettered options, and their ground truths a letter."""

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from itertools import islice

from megarl.config import DataConfig
from megarl.data.benchmarks import UnusableRow
from megarl.data.checks.missing_options import (
    LETTER_ANSWERS,
    SEARCHED,
    SHORT_ANSWERS,
    MissingOptions,
    is_unexplained_letter,
)
from megarl.data.checks.options import (
    KINDS,
    OptionColumns,
    items_of,
    lettered,
    likely_kinds,
    option_columns,
    reading,
    whole_numbers,
)
from megarl.data.checks.shown import Gaps, is_placed, shown_text, with_appended
from megarl.data.columns import has, listed
from megarl.data.placeholders import LETTERED
from megarl.data.problems import Problem
from megarl.rewards.choices import Options, inline_options, letters_of, plain, with_text
from megarl.runtime.messages.terminal import findings_of, note
from megarl.types import UserError

INSTRUCTION = "\n\nPut the letter of the right option in \\boxed{}."
INSTRUCTION_FOR_SEVERAL = "\n\nOne or more options are right. Put the letters of all right options in \\boxed{}."
INSTRUCTION_FOR_SEQUENCE = "\n\nPut the letters of the right options in \\boxed{}, in order and separated by commas."
# The column in which megarl prepare-data records what the whole source has shown, since a part of it may not: the kind
# of its ground truths, and `several` if a row has several right options.
SOURCE_FORMAT = "choice_format"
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
        self._conventions = Gaps(gaps.setting, data, True)  # never harmful, as the reward can teach them
        self._opened = 0  # questions for a judge that have got their distractors as options

    def checked(self, where: str, problem: Problem) -> Problem:
        """Return the problem with its options. Raises UnusableRow, or UserError if an index could mean two options."""
        if columns := self._columns(problem):
            options, labels = columns.read(problem.row, problem.text, problem.answer)
            if options and (not columns.is_doubtful or self._kinds_fit(problem, columns)):
                return self._with_options(where, problem, columns, options, labels)
            if self._completes and not columns.is_doubtful:
                self._check_needs_none(where, problem, columns)
        if self._compares and problem.answer in SHORT_ANSWERS and not problem.images:
            self._missing.add(where, problem)
        return problem

    def report(self) -> None:
        self._missing.report()
        self._conventions.rows = self._gaps.rows
        self._conventions.report()
        if self._opened:
            note(
                f"{self._gaps.setting}: {self._opened} questions became multiple choice, with their wrong answers as "
                "options; to keep them open, set data.auto_format=false",
                "data.auto_format",
            )

    def source_format(self, problem: Problem) -> str | None:
        """Return the value of SOURCE_FORMAT for a row; None if it has no columns of options."""
        if not self._columns(problem):
            return None
        return " ".join([*(self._kinds_of(problem) or ["other"]), *["several"] * self._has_several(problem)])

    def _recorded_format(self, problem: Problem) -> list[str]:
        words = str(problem.row.get(SOURCE_FORMAT) or "").split()
        return words if {*words} <= {*KINDS, "other", "several"} else []

    def _kinds_of(self, problem: Problem) -> list[str]:
        recorded = self._recorded_format(problem) if self._data.choice_answer == "auto" else []
        return [word for word in recorded if word in KINDS] if recorded else self._kinds

    def _has_several(self, problem: Problem) -> bool:
        """Return whether any row of the problem's source has several right options."""
        if recorded := self._recorded_format(problem):
            return "several" in recorded
        return self._any_row_has_several

    @cached_property
    def _any_row_has_several(self) -> bool:
        def search() -> None:
            with suppress(UserError):  # loading reports a damaged row, unless it lies beyond the limit
                found.append(any(map(self._names_several, self._scan())))

        found: list[bool] = []
        findings_of(search)
        return any(found)

    def _names_several(self, problem: Problem) -> bool:
        columns = self._columns(problem) if len(problem.answer) > 1 else None
        if not columns or columns.has_distractors:
            return False
        options, labels = columns.read(problem.row, problem.text, problem.answer)
        return bool(options) and len(self._ground_truth(problem, columns, options, labels, False)[2]) > 1

    def _instruction(self, problem: Problem) -> str:
        if self._data.list_answer == "any" or not self._has_several(problem):
            return INSTRUCTION
        return INSTRUCTION_FOR_SEQUENCE if self._data.list_answer == "sequence" else INSTRUCTION_FOR_SEVERAL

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

    def _kinds_fit(self, problem: Problem, columns: OptionColumns) -> bool:
        """Return whether columns such as A, B and C are options, and not operands or earlier answers."""
        takes_indices = len(columns.names[0]) > 1 or columns.names[:3] == ("A", "B", "C")
        return any(kind == "letter" or takes_indices and kind != "text" for kind in self._kinds_of(problem)[:1])

    def _with_options(
        self, where: str, problem: Problem, columns: OptionColumns, options: Options, labels: tuple[str, ...]
    ) -> Problem:
        shown, name = shown_text(self._data, problem), ", ".join(columns.names)
        inline = _lettered_in(shown, options)
        answer, kind, right = self._ground_truth(problem, columns, options, labels, bool(inline))
        if kind is None and self._compares and answer:
            if not inline:
                fault = f"lack the column {name}, as the ground truths name none of its options"
                self._add_unless_listed(where, columns, fault, "check data.answer_key", answer)
            return problem
        if not inline and self._is_listed(shown, kind, options, labels):
            return problem
        can_append = "{problem}" in self._data.prompt_template and not is_placed(self._data, columns.names)
        if not self._completes or not (inline or can_append):
            self._add_gap(where, columns, kind, bool(inline))
            return problem.replaced(options=inline or options) if kind == "letter" and not labels else problem
        if kind in ("index0", "index1"):
            self._check_indices(where, answer, options)
        if not columns.has_distractors and len(kinds := self._kinds_of(problem)) > 1:
            meanings, values = " or ".join(MEANINGS[kind] for kind in kinds), " or ".join(kinds)
            raise UserError(
                f"{where}: the ground truth {answer!r:.40} may be {meanings} for the column {name}, and the rows of "
                f"{self._gaps.setting} don't tell which; set data.choice_answer to {values}"
            )
        if inline and inline != options and kind != "letter":  # the prompt has them in another order
            right = frozenset(place for index in right for place in with_text(options[index], inline)[:1])
        self._check_options(where, name, answer, inline or options, right)
        letters = letters_of({*right})
        truth: str | list[str] = letters
        if len(right) > 1 and self._data.list_answer and len(items := items_of(problem.ground_truth)) > 1:
            singles = (problem.replaced(answer=item, ground_truth=item) for item in items)
            truth = [self._with_options(where, single, columns, options, labels).answer for single in singles]
            letters = ", ".join(truth)
        if not inline:
            self._opened += columns.has_distractors and not self._compares
            instruction = self._instruction(problem) if self._asks_for_box and "boxed" not in shown else ""
            problem = with_appended(problem, f"\n\n{lettered(options)}{instruction}{self._ending}")
        is_response = not self._compares and kind in ("text", "letter") and answer not in labels
        if is_response or not right:
            return problem.replaced(options=inline or options)
        return problem.replaced(answer=letters, ground_truth=truth, options=inline or options)

    def _ground_truth(
        self, problem: Problem, columns: OptionColumns, options: Options, labels: tuple[str, ...], is_lettered: bool
    ) -> tuple[str, str | None, frozenset[int]]:
        """Return the text that names the right options, its kind and their places.

        A row may have a letter or a text although its source has another kind; a number is never taken for another.
        """
        answer = problem.answer.strip()
        if not columns.has_distractors:
            usual = next(iter(self._kinds_of(problem)), None)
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
        if not (is_lettered or placed) and (self._compares or not columns.has_distractors):
            self._add_unless_listed(where, columns, f"lack the options in the column {name}", fix)
        elif self._compares and kind == "letter" and not is_lettered:
            fault = f"show the column {name} without the letters that the ground truths name"
            self._conventions.add(where, fault, fix)
        elif self._compares and kind in ("index0", "index1"):
            fault = f"don't say that the answer is {MEANINGS[kind]} for the column {name}"
            self._conventions.add(where, fault, fix)

    def _add_unless_listed(self, where: str, columns: OptionColumns, fault: str, fix: str, example: str = "") -> None:
        """Count a prompt that lacks these columns, unless data.columns says that they are for the reward."""
        if not {*columns.names} <= {*self._data.columns}:
            self._gaps.add(where, fault, f"{fix}; if the questions don't need it, list it in data.columns", example)

    def _check_indices(self, where: str, answer: str, options: Options) -> None:
        """Raise UnusableRow for a list with a 0 or 1 for each option, or with any other index twice."""
        numbers = whole_numbers(answer)
        is_one_hot = len(numbers) == len(options) and {*numbers} <= {0, 1}
        if self._data.list_answer == "sequence" or not (is_one_hot or len({*numbers}) < len(numbers)):
            return
        fix = "write the letters or indices of the right options in the column data.answer_key"
        raise UnusableRow(f"{where}: the ground truth {answer!r:.40} has a label for each option; {fix}")

    def _check_options(self, where: str, name: str, answer: str, options: Options, right: frozenset[int]) -> None:
        if self._compares and answer and not any(options[place] for place in right):
            raise UnusableRow(
                f"{where}: the ground truth {answer!r:.40} is none of the {len(options)} options in {name}"
            )

    def _check_needs_none(self, where: str, problem: Problem, columns: OptionColumns) -> None:
        """Raise UnusableRow if a row without options has a letter or an index as its ground truth."""
        name = ", ".join(columns.names)
        if self._chosen and not has(problem.row, name):
            raise UnusableRow(f"{where} has no column '{name}' (data.options_key); it has: {listed(problem.row)}")
        may_name_one = self._compares and problem.answer in SHORT_ANSWERS and not problem.images
        if (
            may_name_one
            and not self._recorded_format(problem)
            and (
                self._begins_with_indices if problem.answer.isdecimal() else is_unexplained_letter(self._data, problem)
            )
        ):
            raise UnusableRow(f"{where}: the ground truth {problem.answer!r} names an option, but {name} holds none")
        cell = problem.row.get(name)
        is_lost = self._compares or not columns.has_distractors  # an open question needs no wrong answers
        if (
            is_lost
            and isinstance(cell, str)
            and " " in cell.strip()
            and cell.strip() not in shown_text(self._data, problem)
        ):
            fix = f"separate its options by |, or add {{row.{name}}} to data.prompt_template"
            self._add_unless_listed(where, columns, f"lack the column {name}, which is not a list", fix, cell)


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
