"""Find the training problems that are copies of a run's held-out problems. copies.py says what a copy is."""

from collections.abc import Iterator
from contextlib import suppress

from megarl.config import Config, DataConfig
from megarl.data.checks.unusable import UnusableSource
from megarl.data.column_uses import EpisodeColumns
from megarl.data.copies import Compared, CopyIndex, Source, compared
from megarl.data.loading import load_problems
from megarl.data.origins import Origins
from megarl.data.placeholders import named_columns
from megarl.data.problems import Copy, Problem, Problems
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import accepting, collecting
from megarl.types import UserError

_SAMPLED_ROWS = 1000  # of a source, to find its instructions
_USUAL_PROMPT_KEYS = ("question", "problem", "prompt", "messages")


class HeldOutProblems:
    """The problems that a config evaluates on, in which copies can be looked up."""

    def __init__(self) -> None:
        self._index = CopyIndex()

    def add(self, config: Config, problems: Problems, has_answers: bool = True) -> None:
        for problem, texts, source in _compared(config, problems, has_answers):
            self._index.add(problem.id, problem.source, texts, source)

    def copies_among(self, config: Config, train: Problems, has_answers: bool = True) -> list[Copy]:
        """Return an entry for each training problem that is a copy, and at least one for each of their originals.

        Without `has_answers`, as in sft, the rows' responses aren't compared.
        """
        copies = []
        listed = set[tuple[str, str, int]]()  # the groups whose members all have an entry
        for row, (problem, texts, source) in enumerate(_compared(config, train, has_answers)):
            originals: dict[tuple[str, str], None] = {}
            for group in self._index.find(texts, source):
                marker = group[0].id, group[0].source, len(group)
                for original in group[:1] if marker in listed else group:
                    originals[original.id, original.source] = None
                listed.add(marker)
            copies += [Copy(row, problem.id, problem.source, *original) for original in originals]
        return copies


def evaluation_questions(data: DataConfig, begun: Origins | None = None) -> Problems:
    """Read only the problems of data.eval, for a config whose columns may be those of other data. Raises UserError."""
    data = data.model_copy(update={"answer_key": None, "answer_pattern": None, "columns": [], "chat_template": None})
    with accepting(Harmful), collecting():  # no prompt is made of them here
        if named_columns(data):
            with suppress(UserError):  # if the rows lack a template's column
                return load_problems(data, "eval", begun=begun)
        data = data.model_copy(update={"prompt_template": "{problem}", "system_prompt": None, "options_key": None})
        for prompt_key in dict.fromkeys([data.prompt_key, *_USUAL_PROMPT_KEYS]):
            with suppress(UnusableSource):
                return load_problems(data.model_copy(update={"prompt_key": prompt_key}), "eval", begun=begun)
        return load_problems(data, "eval", begun=begun)  # for its error


def _compared(config: Config, problems: Problems, has_answers: bool) -> Iterator[tuple[Problem, Compared, Source]]:
    episodes = {
        name: EpisodeColumns(task.data, task.reward, task.environment) for name, task in config.of_tasks.items()
    }
    sources = {}
    for name, rows in problems.by_source().items():
        sampled = rows[:: max(len(rows) // _SAMPLED_ROWS, 1)]
        sources[name] = Source(compared(problems[row]) for row in sampled)
    for problem in problems:
        episode = episodes[problem.task].of(problem) if has_answers else None
        yield problem, compared(problem, episode, has_answer=has_answers), sources[problem.source]
