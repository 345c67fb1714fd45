"""Find ground truths that name an option, in rows that have no options in any known layout."""

import re
from collections import Counter

from megarl.config import DataConfig
from megarl.data.checks.options import options_in, reading
from megarl.data.checks.shown import Gaps, shown_text
from megarl.data.columns import names_of, value_of
from megarl.data.problems import Problem
from megarl.rewards.choices import inline_options, with_value
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import harmful

FORMS = ("?", " ?", "? ", "(?)", "?)", "?.", "['?']", '["?"]', r"\text{?}", r"\text{(?)}", r"\boxed{?}")
LETTER_ANSWERS = {form.replace("?", letter): letter for letter in "ABCDEFGHIJabcdefghij" for form in FORMS}
SHORT_ANSWERS = {*LETTER_ANSWERS, *"0123456789"}  # those that may name an option
SEARCHED = 64  # rows in which options are sought in columns of any name
FEW_LETTERS = 0.05  # up to this share, ground truths that are letters may be points, grades or variables
NEARLY_ALL = 0.9
_RANGE = re.compile(r"(?i:grade|scale|rate|rating)\b[^.?]{0,40}?\b([A-Z]) ?(?:to|through|[-–]) ?([A-Z])\b")


def is_unexplained_letter(data: DataConfig, problem: Problem) -> bool:
    """Return whether the ground truth is a capital letter, and the prompt has nothing that it could stand for."""
    letter = LETTER_ANSWERS.get(problem.answer, "")
    if not letter.isupper() or data.choice_answer == "text":
        return False
    telling, shown = "B" if letter in "AI" else letter, shown_text(data, problem)  # those two are words
    if any(first <= letter <= last for first, last in _RANGE.findall(shown)):
        return False
    return not re.search(rf"(?<![A-Za-z]){telling}(?![a-z])", shown) and not inline_options(shown)


class MissingOptions:
    """Collects the problems of one source that have no options, but one of SHORT_ANSWERS."""

    def __init__(self, data: DataConfig, gaps: Gaps) -> None:
        self._data, self._gaps = data, gaps
        self._count, self._letters, self._first_letter = 0, 0, ""
        # Of the first SEARCHED: those whose options a column could hold, and indices into options that have letters.
        self._columns, self._indices = Counter[str](), 0

    def add(self, where: str, problem: Problem) -> None:
        self._count += 1
        if is_unexplained_letter(self._data, problem):
            self._letters, self._first_letter = self._letters + 1, self._first_letter or where
        if self._count > SEARCHED:
            return
        answer, shown = problem.answer, shown_text(self._data, problem)
        if answer.isdecimal() and (inline := inline_options(shown)):
            self._indices += int(answer) <= len(inline) and not with_value(answer, inline)
        for name in sorted({*problem.row, *names_of(problem.row)} - {self._data.prompt_key, self._data.answer_key}):
            value = value_of(problem.row, name)
            is_prose = isinstance(value, str) and not value.startswith(("[", "{")) and answer.isdecimal()
            options = () if is_prose else options_in(value)[0]
            if any(option not in shown for option in options):
                self._columns[name] += any(reading(kind, answer, options) for kind in ("letter", "index0", "index1"))

    def report(self) -> None:
        """Report such rows, unless data.choice_answer says that their ground truths are meant as they stand."""
        if self._data.choice_answer == "text":
            return
        rows, most = self._gaps.rows, NEARLY_ALL * min(self._count, SEARCHED)
        column = next((name for name, count in self._columns.most_common(1) if count > most), None)
        fix = self._gaps.fix(f"set data.options_key={column}" if column else "name their column in data.options_key")
        if self._letters > max(FEW_LETTERS * rows, 1):
            fault = f"is a letter, but their prompts show no options (first {self._first_letter}); {fix}"
            self._gaps.report_gap(self._letters, self._message(self._letters, fault), "data.options_key")
        elif self._count > max(NEARLY_ALL * rows, 3) and column:
            fault = f"may name an option in the column {column}, which their prompts lack; if so, {fix}"
            self._gaps.report_gap(self._count, self._message(self._count, fault), "data.options_key")
        elif self._count > max(NEARLY_ALL * rows, 3) and self._indices > most:
            fault = "is a number, but their prompts letter their options; write the letter, or add a column `options`"
            harmful(Harmful.AMBIGUOUS_ANSWERS, self._message(self._count, fault), "data.answer_key")

    def _message(self, count: int, fault: str) -> str:
        other = "if the ground truths name no options, set data.choice_answer=text"
        return f"{self._gaps.setting}: the ground truth of {count} of {self._gaps.rows} rows {fault}; {other}"
