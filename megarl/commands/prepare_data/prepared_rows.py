"""Read a row for megarl prepare-data as a run would, and choose the columns from which a run reads it again.

The columns that a config reads are written as the source has them, under their own names, so that the run completes
the same prompt from the same values.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from copy import copy
from decimal import Decimal
from functools import lru_cache
from pathlib import Path
from typing import Any

from megarl.config import DataConfig, RewardConfig
from megarl.config.environment import EnvironmentConfig
from megarl.data.benchmarks import Layout, ProblemSet, UnusableRow, as_written
from megarl.data.chat.conversations import decoded, messages_of
from megarl.data.checks.answerable import CONTEXTS, Answerable
from megarl.data.checks.multiple_choice import SOURCE_FORMAT
from megarl.data.checks.options import OptionColumns, option_columns
from megarl.data.column_uses import EpisodeColumns
from megarl.data.columns import (
    LongFloat,
    Row,
    TextRow,
    answer_text,
    folded,
    has,
    scalar_of,
    typed,
    value_of,
)
from megarl.data.copies import Compared, compared
from megarl.data.images import RowImages, unread_column, with_value
from megarl.data.placeholders import LETTERED, fields_of, named_columns
from megarl.data.problems import Problem
from megarl.data.sft.sft_layouts import FURTHER_PARTS
from megarl.data.sources import Rows
from megarl.plugins.loader import terms
from megarl.rewards.code.rows import COLUMNS, LAYOUTS
from megarl.rewards.code.signatures import STARTERS
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import warn_once
from megarl.types import Image, UserError

TESTS = {"tests", *(name for layout in LAYOUTS for name in layout)}


def overrides_of(data: DataConfig, layouts: Sequence[Layout]) -> dict[str, str | None]:
    """Return the keys of `data` with which a run reads the prepared rows, where `data` doesn't read these layouts."""
    overrides: dict[str, str | None] = {}
    if any((layout.answer, layout.rule) != (data.answer_key, data.answer_pattern) for layout in layouts):
        overrides |= {"answer_key": layouts[0].answer and "answer", "answer_pattern": None}
    shares_column = overrides and data.prompt_key == data.answer_key
    if shares_column or any(layout.problem != (data.prompt_key,) for layout in layouts):
        return {"prompt_key": "question"} | overrides
    return overrides


class RowReader:
    """Reads the rows of one source. Without a `reward`, rows with tests and no answer are for the code reward."""

    def __init__(
        self,
        problem_set: ProblemSet,
        rows: Rows,
        data: DataConfig | None,
        reward: RewardConfig | None,
        keeps_all_columns: bool,
        environment: EnvironmentConfig | None = None,
    ) -> None:
        self._problem_set, self._rows, self._reward, self._keeps_all = problem_set, rows, reward, keeps_all_columns
        self._data, self._environment = data or DataConfig(train=rows.name), environment or EnvironmentConfig()
        self._templated = named_columns(self._data)
        self._overrides = overrides_of(self._data, problem_set.layouts)
        self._own_keys = [
            column
            for key, column in (("prompt_key", self._data.prompt_key), ("answer_key", self._data.answer_key))
            if column and key not in self._overrides
        ]  # the config's columns of problem and answer, unless the run gets overrides for them
        self._wanted = lru_cache(maxsize=256)(self._find_wanted)
        self._episodes = EpisodeColumns(self._data, reward or RewardConfig(), self._environment)
        self._checkers: dict[Layout, Answerable] = {}
        self._pictures = RowImages(self._keyed(problem_set.layouts[0])) if self._data.images else None

    def read(self, where: str, row: Row, layout: Layout) -> tuple[Problem, dict[str, Any]]:
        """Return the problem with its completed prompt, and the columns to write. Raises UnusableRow."""
        row, images = self._pictures.taken(where, row, self._rows.folder) if self._pictures else (row, ())
        problem = layout.problem_of(where, row)
        problem = problem.replaced(fields=fields_of(self._templated, where, problem.row), images=images)
        checker = self._checker(layout, row)
        checker.check_cells(where, problem, is_table=isinstance(row, TextRow))
        completed = checker.checked(where, problem)
        columns = self._with_problem(self._further(problem.row, layout), row, problem, layout)
        if source_format := checker.source_format(problem):
            columns[SOURCE_FORMAT] = source_format
        if self._pictures and images:
            column = self._pictures.column_of(where, row) or self._data.image_key or "images"
            if not (has(columns, column) and images == (value_of(columns, column),)):
                columns = _with_column(columns, column, [*images])
        return completed, self._with_fields(_as_json(columns), problem)

    def report(self) -> None:
        for checker in self._checkers.values():
            checker.report()

    def compared(self, problem: Problem) -> Compared:
        """Return what is compared of a completed problem.

        Without a config, a template may yet add any of CONTEXTS, or its options. sft adds FURTHER_PARTS.
        """
        parts = (*FURTHER_PARTS, *CONTEXTS) if self._reward is None else FURTHER_PARTS
        names = [name for name in self._templated if has(problem.row, name.removesuffix(LETTERED))]
        names += [name for name in problem.row if folded(name) in parts and problem.row[name]]
        fields = fields_of(dict.fromkeys(names, ""), problem.id, problem.row)
        system = "" if "system" in self._templated else fields.pop("system", "")
        fields = {name: text for name, text in fields.items() if text != problem.text}
        options = [] if problem.options else self._options(problem)
        texts = compared(problem.replaced(fields=fields), self._episodes.of(problem), options, not options)
        return texts._replace(system=texts.system or system)

    def _options(self, problem: Problem) -> list[str]:
        """Return the options in a row's columns, sorted, since copies of a set may shuffle them."""
        data, row = self._data, problem.row
        columns = option_columns(tuple(row), (data.prompt_key, data.answer_key or ""))
        if data.options_key and has(row, data.options_key):
            columns = OptionColumns((data.options_key,))
        if not columns:
            return []
        answer = answer_text(value_of(row, data.answer_key)) if data.answer_key and has(row, data.answer_key) else ""
        return sorted(columns.read(row, "", answer or problem.answer)[0])

    def _keyed(self, layout: Layout) -> DataConfig:
        return self._data.model_copy(update={"prompt_key": layout.problem[0], "answer_key": layout.answer})

    def _checker(self, layout: Layout, row: Row) -> Answerable:
        if layout not in self._checkers:
            is_code = layout.answer is None and TESTS.intersection(row)
            reward = self._reward or RewardConfig(name="code" if is_code else "math")
            self._checkers[layout] = Answerable(
                self._keyed(layout),
                None if self._environment.may_replace(reward.name) else reward,
                f"SOURCE {self._rows.name}",
                self._scan,
                keeps_mappings=self._reward is None and not is_code,  # the run may have another reward than math
            )
        return self._checkers[layout]

    def _scan(self) -> Iterator[Problem]:
        rows = copy(self._rows)
        for where, row in rows:
            with suppress(UnusableRow):
                row = self._pictures.taken(where, row, rows.folder)[0] if self._pictures else row
                yield self._problem_set.layout_of(row).problem_of(where, row)

    def _further(self, row: Row, layout: Layout) -> dict[str, Any]:
        """Return the columns that the reward, the templates or the config name, whole if they name a part."""
        wanted, parts = self._wanted(tuple(row), layout)
        wanted = wanted.union(folded(name) for name in parts if row[name]) if parts else wanted
        unseen = None if self._pictures else unread_column(row)
        return {name: row[name] for name in row if (self._keeps_all or folded(name) in wanted) and name != unseen}

    def _find_wanted(self, names: tuple[str, ...], layout: Layout) -> tuple[set[str], list[str]]:
        """Return the folded names to keep of a row with these columns, and the columns to keep if they are filled."""
        data, reward = self._data, self._reward
        named = [*(name.removesuffix(LETTERED) for name in self._templated), *data.columns, "data_source"]
        named += [data.options_key or "", data.image_key or "", *(key for key in self._own_keys if "." in key)]
        if options := option_columns(names, (layout.problem[0], layout.answer or "")):
            named += [*options.names, options.correct or ""]
        if "code" in terms(reward.name) if reward else TESTS.intersection(names):
            named += [*TESTS, *COLUMNS, *STARTERS, reward and reward.code.tests_key or ""]
        parts = [name for name in names if folded(name) in (*CONTEXTS, *FURTHER_PARTS) and name not in layout.columns]
        return {folded(part) for name in named for part in (name, name.partition(".")[0])}, parts

    def _with_problem(self, columns: Row, row: Row, problem: Problem, layout: Layout) -> Row:
        """Add the config's own columns, and `question` and `answer` where a run needs no other value of that name."""
        for column in self._own_keys:
            if has(row, column):  # a prompt that is built from other columns needs none
                columns = _with_column(columns, column, _stored(row, column))
        is_text = not problem.turns or problem.turns == ({"role": "user", "content": problem.text},)
        plain: Row = {"question": problem.turns or problem.text}
        if problem.prefill:
            plain["question"] = (*problem.turns, {"role": "assistant", "content": problem.prefill})
        elif is_text and not self._keeps_all:
            plain["question"] = problem.text
        if problem.reply and problem.reply != ({"role": "assistant", "content": problem.answer},):
            plain["answer"] = problem.reply
        elif layout.answer is not None:
            plain["answer"] = problem.answer if layout.rule or problem.reply else _stored(row, layout.answer)
            if self._keeps_all and type(_as_json(plain["answer"])) is not type(problem.ground_truth):
                warn_once(
                    ADVICE, f"{layout.answer}: numbers such as 1.10 are written as text; convert them in your reward"
                )
        for name, key in (("question", "prompt_key"), ("answer", "answer_key")):
            if key in self._overrides and name in plain:
                columns.pop(name, None)
            elif name not in columns and has(columns, name):  # in another case
                plain.pop(name, None)
        return plain | columns | ({"tools": problem.tools} if problem.tools else {})

    def _with_fields(self, columns: Row, problem: Problem) -> Row:
        """Store as its text a template's column that JSON would change. Raises UserError if it has been replaced."""
        for name, text in fields_of(self._templated, problem.id, columns).items():
            if text == problem.fields[name]:
                continue
            if name.partition(".")[0] in ("question", "answer") and self._overrides:
                raise UserError(
                    f"{self._templated[name]} shows the column {name}, which the output would replace; name the "
                    "source's columns in data.prompt_key and data.answer_key of --config, not in flags"
                )
            columns = _with_column(columns, name, problem.fields[name])
        return columns


def _stored(row: Row, column: str) -> Any:
    """Return the value that JSONL needs to give the same messages, text and, if it can, type as this column."""
    cell = value_of(row, column)
    if isinstance(cell, str) and cell[:1].isalnum() and not isinstance(row, TextRow):  # the usual case: a plain text
        return cell
    if messages_of(messages := decoded(as_written(row, column))):
        return messages
    value = value_of(typed(row), column)
    return cell if isinstance(cell, str) and answer_text(value) != cell else value


def _with_column(columns: Row, column: str, value: Any) -> Row:
    return with_value(columns, column, value) if has(columns, column) else columns | {column: value}


def _as_json(value: Any) -> Any:
    """Return a value as JSON gives it back, but with long numbers as text, and images as their paths or bytes."""
    if isinstance(value, dict):
        return {key: _as_json(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [*map(_as_json, value)]
    if isinstance(value, Image):
        return value.data_url() if Path(value.path).name == value.digest else value.path  # the cache may be emptied
    if isinstance(value, LongFloat | Decimal):
        return scalar_of(value)
    return value if isinstance(value, str | int | float | None) else str(value)
