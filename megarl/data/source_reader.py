"""Make the problems of one source from its rows, and report what the rows have shown."""

from collections.abc import Iterator
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, replace

from megarl.config import DataConfig, RewardConfig
from megarl.config.environment import EnvironmentConfig
from megarl.data.benchmarks import HUB_SETS, Layout, MissingColumn, ProblemSet, UnusableRow
from megarl.data.chat.conversations import Turn
from megarl.data.chat.templates import TEMPLATED
from megarl.data.checks import unusable
from megarl.data.checks.answerable import Answerable
from megarl.data.checks.backslashes import LostBackslashes
from megarl.data.checks.media import UnseenMedia
from megarl.data.columns import Row, TextRow, folded, further_columns, has, row_id_of
from megarl.data.images import RowImages, check_places, with_images_in_call_order
from megarl.data.placeholders import LETTERED, check_literal_columns, fields_of, named_columns, whole_template
from megarl.data.problems import Problem, Unusable
from megarl.data.readers.limits import SkippedRow
from megarl.data.row_settings import KWARGS, with_row_settings
from megarl.data.sft.pair_layouts import pair_columns, pair_problem
from megarl.data.sft.sft_layouts import sft_columns, sft_problem
from megarl.data.sources import Rows
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import harmful, note, shortened
from megarl.types import Image, UserError

_AS_WRITTEN = (
    "conversations are trained as they are written, without the config's instruction and system message; to add those, "
    "set data.conversations_as_problems=true"
)


@dataclass(frozen=True)
class RowSettings:
    """What a config says about its rows."""

    data: DataConfig
    whole_rows: bool = True  # without them, Problem.row stays empty
    environment: EnvironmentConfig | None = None
    reward: RewardConfig | None = None  # None: it isn't known, and rows are checked as for math
    is_sft: bool = False  # the rows hold written responses, as for sft and dpo
    used_columns: frozenset[str] = frozenset()  # the folded names of those that something else than the policy reads
    has_pairs: bool = False  # a chosen and a rejected one

    @property
    def has_episodes(self) -> bool:
        return bool(self.environment and self.environment.has_episodes)

    @property
    def sure_reward(self) -> RewardConfig | None:
        """The reward, unless an environment may score in its place."""
        reward = self.reward or RewardConfig()
        return None if self.environment and self.environment.may_replace(reward.name) else reward


class SourceReader:
    """Reads one source, by the layouts of `known`, or else by the data section. `dropped` lists its unusable rows."""

    def __init__(
        self,
        settings: RowSettings,
        is_training: bool,
        source: str,
        rows: Rows,
        known: ProblemSet | None,
        dropped: list[Unusable],
    ) -> None:
        data = settings.data
        self._settings, self._source, self._rows, self._known = settings, source, rows, known
        self._is_training = is_training
        self._dropped, self._earlier_dropped = dropped, len(dropped)
        self._label = f"{rows.setting}={rows.name}"
        self._templated = named_columns(data)
        self._layout = self._own_layout()
        rows.expected = self._expected_columns()
        rows.checks_split = is_training or not known  # a known set's only split may have any name
        used = settings.used_columns | {folded(name.partition(".")[0]) for name in data.columns}
        self._answerable = Answerable(
            data,
            settings.sure_reward,
            self._label,
            self._scan,
            is_sft=settings.is_sft,
            keeps_mappings=settings.reward is None,
            has_episodes=settings.has_episodes,
            used_columns=used,
        )
        self._backslashes = LostBackslashes(restores=data.auto_format and not known and not settings.is_sft)
        self._pictures = RowImages(data) if data.images else None
        self._media = UnseenMedia(data, settings.has_episodes, used)
        self._has_parsed_numbers = False
        self._has_whole_rows = False

    def problems(self, limit: int | None) -> Iterator[Problem]:
        """Yield the first `limit` problems. Raises UserError for a row that can't be read, or for too many unusable."""
        count = 0
        for problem in self._usable_problems():
            if not count and problem.form == "problem":
                check_literal_columns(self._settings.data, problem.row, problem.answer_key)
            yield problem if self._settings.whole_rows else problem.replaced(row={})
            count += 1
            if count == limit:
                break
        self._report(count, is_whole=count != limit)

    def _usable_problems(self) -> Iterator[Problem]:
        # Published results on a known evaluation set count all of its rows.
        may_drop = self._is_training or not self._known
        for number, (where, row) in enumerate(self._rows, 1):
            try:
                problem = self._problem_of(where, row)
            except UnusableRow as error:
                if not may_drop:
                    raise
                self._dropped.append(unusable.recorded(self._source, where, error))
                are_all_dropped = len(self._dropped) - self._earlier_dropped == number
                if are_all_dropped and number >= unusable.FIRST_ROWS and isinstance(error, MissingColumn):
                    return
            else:
                yield problem

    def _problem_of(self, where: str, row: Row) -> Problem:
        """Return a row's problem, with all that its prompt needs. Raises UnusableRow."""
        row, images = self._pictures.taken(where, row, self._rows.folder) if self._pictures else (row, ())
        if isinstance(row, SkippedRow):
            raise UnusableRow(row.reason)
        problem, used = self._read(self._known.layout_of(row) if self._known else self._layout, where, row)
        self._check_prompt(where, problem, images)
        self._note_parsed_number(problem)
        self._has_whole_rows |= problem.form == "conversation"
        problem = with_images_in_call_order(self._with_columns(where, row, problem, images))
        if not self._known:
            self._answerable.check_cells(where, problem, is_table=isinstance(row, TextRow))
        problem = self._backslashes.checked(where, problem)
        self._media.check(where, row, problem)
        if not self._known:
            problem = self._answerable.checked(where, problem, used)
        return self._with_origin(where, row, problem)

    def _read(self, layout: Layout, where: str, row: Row) -> tuple[Problem, set[str]]:
        """Return a row's problem as it is written, and the columns that it is made of."""
        if self._settings.has_pairs:
            return pair_problem(self._settings.data, where, row)
        if self._settings.is_sft:
            return sft_problem(self._settings.data, layout, where, row)
        return with_row_settings(self._settings.data, layout, row, layout.problem_of(where, row))

    def _check_prompt(self, where: str, problem: Problem, images: tuple[Image, ...]) -> None:
        data = self._settings.data
        if self._settings.has_episodes and not self._settings.is_sft:
            _check_variables(data, problem)
        if data.chat_template is False:
            check_turns(where, problem.turns)
        if images and problem.form == "text":
            raise UnusableRow(f"{where} has images, but a text has no place for them; write the row as messages")
        if images:
            check_places(where, problem)

    def _note_parsed_number(self, problem: Problem) -> None:
        if parsed_as := self._rows.parsed_as:
            lossy_types = (int, float) if parsed_as == "csv" else (float,)
            self._has_parsed_numbers |= type(problem.ground_truth) in lossy_types

    def _with_columns(self, where: str, row: Row, problem: Problem, images: tuple[Image, ...]) -> Problem:
        """Return the problem with its images, and with the columns that data.columns and the templates name."""
        names = self._settings.data.columns
        is_whole = problem.form != "problem"
        if is_whole or not self._is_training:
            names = [name for name in names if has(row, name)]
        is_templated = is_whole or self._settings.is_sft and row.get("templated") is True
        if not (names or self._templated or images or is_templated):
            return problem
        fields = {TEMPLATED: ""} if is_templated else fields_of(self._templated, where, problem.row)
        return problem.replaced(columns=further_columns(where, problem.row, names), fields=fields, images=images)

    def _with_origin(self, where: str, row: Row, problem: Problem) -> Problem:
        place, data_source = self._rows.id_of(where), problem.row.get("data_source")
        return problem.replaced(
            id=place,
            row_id=row_id_of(row) or place,
            source=self._source,
            row=problem.row | {"images": [*problem.images]} if self._pictures else problem.row,
            data_source=data_source if isinstance(data_source, str) else "",
        )

    def _report(self, count: int, is_whole: bool) -> None:
        self._backslashes.report()
        if self._has_parsed_numbers:
            harmful(
                Harmful.AMBIGUOUS_ANSWERS,
                f"{self._label}: the datasets library parsed its answers as numbers, which can drop zeros and digits; "
                "to keep them as written, download the files and name those",
                self._rows.setting,
            )
        if self._pictures and not self._pictures.count and self._media.image_column:
            words = f"{self._label} has no images; name their column in data.image_key"
            self._media.report_unseen(f"{words}, perhaps {self._media.image_column!r}", "data.image_key")
        unusable.report(self._dropped[self._earlier_dropped :], count, self._label, self._answerable.fix, is_whole)
        if not count:
            raise UserError(f"{self._label} has no rows")
        if self._has_whole_rows and self._settings.data.has_templates:
            note(f"{self._label}: {_AS_WRITTEN}", "data.prompt_template")
        self._media.report()
        self._answerable.report()

    def _own_layout(self) -> Layout:
        """Return the layout of the data section. A hub set that megarl knows gives its columns and subset too."""
        data = self._settings.data
        settings = (" (data.prompt_key)", " (data.answer_key)", "data.answer_pattern")
        layout = Layout((data.prompt_key,), data.answer_key, data.answer_pattern, *settings, whole_template(data))
        layout = replace(layout, takes_prefill=not self._settings.is_sft)
        published = HUB_SETS.get(self._rows.name.partition("@")[0])
        if not published or self._settings.is_sft:
            return layout
        self._rows.subsets = [data.subset or published.subset]
        return _with_published_columns(layout, published.layouts[0])

    def _expected_columns(self) -> set[str]:
        if self._known:
            return self._known.columns
        data = self._settings.data
        placed = [name.removesuffix(LETTERED) for name in self._templated] if self._layout.template else []
        if self._settings.has_pairs:
            return {*placed, *pair_columns(data)}
        return {*placed, *(sft_columns(data, self._layout) if self._settings.is_sft else self._layout.columns)}

    def _scan(self) -> Iterator[Problem]:
        """Read the source's usable problems from its start, while its reading stays where it is."""
        pictures = RowImages(self._settings.data) if self._pictures else None
        rows = copy(self._rows)
        for where, row in rows:
            with suppress(UnusableRow):
                row = pictures.taken(where, row, rows.folder)[0] if pictures else row
                yield self._read(self._layout, where, row)[0]


def check_turns(where: str, turns: tuple[Turn, ...]) -> None:
    """Raise UserError for a conversation that plain text can't show."""
    roles = [turn["role"] for turn in turns]
    if roles not in ([], ["user"], ["system", "user"]):
        shown = shortened(", ".join(roles))
        raise UserError(f"{where} is a conversation of {shown}; it needs data.chat_template=true")


def _check_variables(data: DataConfig, problem: Problem) -> None:
    """Raise UserError if a row would change the template's variables of an episode, whose parsers have the task's."""
    if not problem.template_kwargs.items() <= data.chat_template_kwargs.items():
        raise UserError(
            f"{problem.id} has its own {KWARGS}, but episodes take those of their task; set them in data.{KWARGS}, "
            "with one task for each value"
        )


def _with_published_columns(layout: Layout, published: Layout) -> Layout:
    """Replace the default columns by those of a data set that is known not to have them."""
    defaults = DataConfig.model_fields
    return replace(
        layout,
        problem=published.problem if layout.problem == (defaults["prompt_key"].default,) else layout.problem,
        answer=published.answer if layout.answer == defaults["answer_key"].default else layout.answer,
    )
