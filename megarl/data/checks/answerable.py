"""Check that each row can be answered from its prompt under the run's reward, and add what the prompt lacks."""

import re
from collections.abc import Callable, Collection, Iterable
from typing import Any

from megarl.config import DataConfig, RewardConfig
from megarl.data.benchmarks import UnusableRow
from megarl.data.chat.conversations import decoded
from megarl.data.checks.backslashes import check_answer
from megarl.data.checks.multiple_choice import MultipleChoice
from megarl.data.checks.options import items_of
from megarl.data.checks.shown import Gaps, is_placed, shown_text, with_appended
from megarl.data.checks.unusable import check_computed, check_totals
from megarl.data.columns import folded
from megarl.data.problems import Problem
from megarl.plugins.loader import terms
from megarl.rewards.code.cases import tests_of
from megarl.rewards.code.signatures import STARTER, STARTERS, check_answerable, imports_of, missing_code
from megarl.rewards.countdown import parse_reference
from megarl.rewards.math.reference import fits_no_box
from megarl.rewards.math.stored import structure_of
from megarl.rewards.scoring import columns_of
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import harmful, warn_once

MATH = {"math", "math_verify", "verl_math_verify"}
CONTEXTS = ("context", "passage", "article", "paragraph", "body", "table")  # columns that a question may be about
_PROMPT_PART = re.compile(  # for sft, where any prompt has a target to train on
    rf"(\w+_)?({'|'.join(CONTEXTS)}|document|schema|input|instruction|history)s?|system(_prompt|_message)?"
    "|question|problem|prompt|query|tools|functions"
)
_LABEL = re.compile(r"[A-Za-z][\w-]{0,40}", re.ASCII)  # one word, such as a topic, is no passage
_SETTINGS = ("system", "tools")  # columns that the reader puts into a prompt, if it can
FEW_LISTS, MANY_LISTS = 0.05, 100  # above this share of a source's rows, or this number, lists need data.list_answer
_LIST_KEY = "data.list_answer"
_HOW_TO_PLACE = {  # a column, by the form of its row
    "problem": "if the questions need it, add {{row.{0}}} to data.prompt_template",
    "conversation": "if the questions need it, add {{row.{0}}} to data.prompt_template with "
    "data.conversations_as_problems=true",
    "text": "if it is the prompt, set data.prompt_key={0}",
}


class Answerable:
    """Checks the problems of one source. Call `report` after the last.

    `reward` is None if an environment may score. `scan` reads the source's problems anew.
    If it `keeps_mappings`, the run's reward isn't known. Prompts may lack the `used_columns`.
    """

    def __init__(
        self,
        data: DataConfig,
        reward: RewardConfig | None,
        setting: str,
        scan: Callable[[], Iterable[Problem]],
        is_sft: bool = False,
        keeps_mappings: bool = False,
        has_episodes: bool = False,
        used_columns: Collection[str] = (),
    ) -> None:
        self._used_columns = used_columns
        self._data, self._is_sft, self._has_episodes = data, is_sft, has_episodes
        self._terms = set(terms(reward.name)) if reward else set()
        self._tests_key = reward.code.tests_key if reward else None
        self._is_math = bool(self._terms & MATH) and self._terms <= {*MATH, "format"} and not (is_sft or keeps_mappings)
        self._gaps = Gaps(setting, data, has_episodes)
        self._lists, self._first_list = 0, ""  # the ground truths with several items
        self._choices = MultipleChoice(
            data,
            self._gaps,
            scan,
            completes=self._data.auto_format and bool(self._terms & {*MATH, "judge"}),
            compares=bool(self._terms & MATH) and not is_sft,
            asks_for_box=bool(reward and self._terms & MATH and not reward.lenient and not is_sft),
        )

    @property
    def fix(self) -> str:
        """What to check if too many rows are unusable."""
        if self._is_sft:
            return "check the keys that name their columns, such as data.prompt_key and data.answer_key"
        answer = "reward.code.tests_key" if "code" in self._terms else "data.answer_key"
        fix = f"check data.prompt_key, {answer} and reward.name"
        may_lack_answers = self._data.answer_key and not self._terms & {*MATH, "countdown"}
        return f"{fix} (if the reward needs no ground truth, set data.answer_key=null)" if may_lack_answers else fix

    def check_cells(self, where: str, problem: Problem, is_table: bool) -> None:
        """Raise UnusableRow for a damaged cell. Outside mathematics and CSV files, the same text may be meant."""
        if problem.form == "text":
            return
        if not self._is_sft:
            check_answer(where, problem.answer, is_math=bool(self._terms & MATH))
        remedy = "" if self._is_math else "; if that is meant, set data.auto_format=false"
        has_math_term = bool(self._terms & MATH) and not self._is_sft
        if self._is_math or self._data.auto_format and (is_table or has_math_term):
            check_computed(where, problem, not self._is_math, remedy)
        elif self._data.auto_format:
            self._warn_of_error_value(where, problem)
        if self._is_math or self._data.auto_format:
            check_totals(where, problem, remedy)

    def checked(self, where: str, problem: Problem, used: Collection[str] | None = None) -> Problem:
        """Return the problem with all that its prompt needs. Raises UnusableRow.

        `used`: the folded names of the columns that the reader has made it of; None: its prompt's and its answer's.
        """
        if problem.answer == "NaN" and self._is_math:
            raise UnusableRow(f"{where}: the ground truth is a table's missing value, 'NaN'")
        if problem.form == "problem":
            problem = self._completed(where, problem)
        if self._is_math and (structure := structure_of(problem.answer)):
            column = self._data.answer_key
            fix = f"data.answer_key={column}.KEY" if isinstance(problem.ground_truth, dict) else "data.answer_pattern"
            raise UnusableRow(
                f"{where}: column '{column}' is {structure}, which no answer matches under a math reward: "
                f"{problem.answer[:40]!r}; choose another reward.name, or a part of it with {fix}"
            )
        is_unbalanced = problem.answer.count("{") != problem.answer.count("}")
        if is_unbalanced and self._is_math and "math" in self._terms and fits_no_box(problem.answer):
            raise UnusableRow(
                f"{where}: the ground truth has unbalanced braces, so no box can hold it: {problem.answer[:40]!r}"
            )
        self._gaps.rows += 1
        if used is None:
            used = folded(self._data.prompt_key), folded(problem.answer_key), *_SETTINGS
        self._find_unused(where, problem, used)
        return self._with_items(where, problem) if self._terms & {*MATH, "judge"} and not self._is_sft else problem

    def _completed(self, where: str, problem: Problem) -> Problem:
        if "code" in self._terms:
            return self._with_code(where, problem)
        if "countdown" in self._terms and problem.answer and not self._is_sft:
            self._check_countdown(where, problem)
            return problem
        return self._choices.checked(where, problem)

    def report(self) -> None:
        """Report prompts that lack what their grader needs, and lists of unknown meaning. Raises UserError."""
        self._choices.report()
        self._gaps.report()
        meaning, rows = self._data.list_answer, self._gaps.rows
        lists = f"{self._gaps.setting}: {self._lists} of {rows} ground truths are lists (first {self._first_list})"
        if meaning and self._lists and "math" not in self._terms:
            harmful(
                Harmful.AMBIGUOUS_ANSWERS,
                f"{lists}, but only reward.name=math reads data.list_answer; use it, or remove that key",
                _LIST_KEY,
            )
        elif not meaning and self._terms & MATH and self._lists > min(max(FEW_LISTS * rows, 1), MANY_LISTS):
            harmful(
                Harmful.AMBIGUOUS_ANSWERS,
                f"{lists}, and a response must give all items, in any order; set data.list_answer to any if they are "
                "alternatives, to sequence if their order matters, or to all"
                + ("" if "math" in self._terms else ", with reward.name=math"),
                _LIST_KEY,
            )

    def source_format(self, problem: Problem) -> str | None:
        """Return what the whole source has shown about a row's options, for a file that has only a part of it."""
        return None if self._terms & {"code", "countdown"} else self._choices.source_format(problem)

    def _warn_of_error_value(self, where: str, problem: Problem) -> None:
        try:
            check_computed(where, problem, takes_formulas=True, remedy="")
        except UnusableRow as doubt:
            words = f"{doubt}, unless it is meant; such rows are kept: remove them, or set data.auto_format=false"
            warn_once(ADVICE, words, "data.auto_format", topic=(self._gaps.setting, "error value"))

    def _with_items(self, where: str, problem: Problem) -> Problem:
        """Return the problem with data.list_answer, if its ground truth is a list."""
        items, meaning = items_of(problem.ground_truth), self._data.list_answer
        is_ordered = problem.answer.startswith("[") and not re.search(r"['\"]", problem.answer)  # may be an interval
        if len(items) > 1 and (meaning or not is_ordered):
            self._lists += 1
            self._first_list = self._first_list or f"{where}: {problem.answer!r:.60}"
        return problem.replaced(list_answer=meaning, list_items=items) if meaning and items else problem

    def _with_code(self, where: str, problem: Problem) -> Problem:
        prompt = problem.as_prompt()
        columns = columns_of(prompt)
        try:
            tests = tests_of(prompt, self._tests_key)
            check_answerable(tests, columns)
            code = missing_code(tests, columns, shown_text(self._data, problem))
        except ValueError as error:
            if not self._is_sft:
                raise UnusableRow(f"{where}: reward.name=code can't grade it: {error}") from None
            return problem
        problem = problem.replaced(imports=imports_of(tests))
        if code and self._data.auto_format and not is_placed(self._data, STARTERS):
            return with_appended(problem, STARTER.format(code))
        if code:
            fix = self._gaps.fix("put it into the problem's text or into starter_code")
            self._gaps.add(where, "don't show the signature that their tests call", fix, code.splitlines()[-1].strip())
        return problem

    def _check_countdown(self, where: str, problem: Problem) -> None:
        try:
            numbers, target = parse_reference(problem.answer)
        except ValueError as error:
            raise UnusableRow(f"{where}: {error}") from None
        shown = re.findall("[0-9]+", shown_text(self._data, problem))
        if not problem.images and not {*map(str, numbers), str(abs(target))}.issubset(shown):
            fix = "add their columns to data.prompt_template, as {row.NAME}"
            self._gaps.add(where, "don't show the numbers and the target of their ground truth", fix, problem.answer)

    def _find_unused(self, where: str, problem: Problem, used: Collection[str]) -> None:
        """Count the columns that are named like a part of a prompt, are not `used`, and don't just repeat it."""
        has_templates = problem.form == "problem"
        for column, value in problem.row.items():
            if (name := folded(column)) in used or name in self._used_columns:
                continue
            is_part = self._may_be_part(name, value)
            if not (is_part or name in _SETTINGS) or has_templates and is_placed(self._data, [column]):
                continue
            value = decoded(value)
            while value and isinstance(value, list | dict):  # its first text stands for all
                value = value.get("content", next(iter(value.values()))) if isinstance(value, dict) else value[0]
            if not isinstance(value, str) or value.strip() in ("", "[]") or problem.text in value:
                continue
            if " ".join(value[:200].split()) in " ".join(shown_text(self._data, problem).split()):
                continue
            fix = _HOW_TO_PLACE[problem.form].format(column) + "; if not, list it in data.columns"
            if is_part:
                self._gaps.add(where, f"lack the column {column}", fix)
            elif name == "system" or not self._has_episodes:
                words = f"{self._gaps.setting}: prompts such as {where} lack the column {column}; {fix}"
                warn_once(ADVICE, words, "data.prompt_template", topic=(self._gaps.setting, name))

    def _may_be_part(self, name: str, value: Any) -> bool:
        if self._is_sft:
            return bool(_PROMPT_PART.fullmatch(name))
        if not self._terms & MATH or not isinstance(value, str):
            return False
        return name == "input" or name in CONTEXTS and not _LABEL.fullmatch(value)
