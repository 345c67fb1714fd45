"""The text that a policy reads of a problem, and a count of the prompts that lack something."""

from collections import Counter
from collections.abc import Iterable

from megarl.config import DataConfig
from megarl.data.chat.templates import chat_of
from megarl.data.checks.unusable import MOST_SHARE
from megarl.data.columns import folded
from megarl.data.placeholders import LETTERED, named_columns
from megarl.data.problems import Problem
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import harmful, warn


def shown_text(data: DataConfig, problem: Problem) -> str:
    """Return the messages of a problem's prompt, with the templates filled in, but without a chat template."""
    if data.prompt_template == "{problem}" and not data.system_prompt:
        return problem.text
    return "\n".join(turn["content"] for turn in chat_of(data, problem.text, problem.turns, problem.fields))


def is_placed(data: DataConfig, columns: Iterable[str]) -> bool:
    """Return whether the templates place one of these columns, or a part of one."""
    if "{row." not in f"{data.prompt_template}{data.system_prompt}":
        return False
    named = [f"{folded(name.removesuffix(LETTERED))}." for name in named_columns(data)]
    return any(name.startswith(f"{folded(column)}.") for name in named for column in columns)


def with_appended(problem: Problem, text: str) -> Problem:
    """Return the problem with a text after its last user message, which the template places."""
    if not problem.turns:
        return problem.replaced(text=problem.text.rstrip() + text)
    turns = [*problem.turns]
    last = max(place for place, turn in enumerate(turns) if turn["role"] == "user")
    turns[last] = turns[last] | {"content": turns[last]["content"].rstrip() + text}
    return problem.replaced(text="\n".join(turn["content"] for turn in turns), turns=tuple(turns))


class Gaps:
    """Counts the prompts of one source that lack what their grader needs. `rows` counts all of its problems.

    If the source `has_episodes`, its environment may supply what they lack.
    """

    def __init__(self, setting: str, data: DataConfig, has_episodes: bool = False) -> None:
        self.setting, self.rows = setting, 0
        self._data, self._has_episodes = data, has_episodes
        self._counts, self._first = Counter[tuple[str, str]](), dict[tuple[str, str], str]()

    def add(self, where: str, fault: str, fix: str, example: str = "") -> None:
        self._counts[fault, fix] += 1
        self._first.setdefault((fault, fix), f"{where}: {example:.80}" if example else where)

    def fix(self, otherwise: str) -> str:
        """Return how to have the prompts completed or, if nothing prevents that, the advice `otherwise`."""
        return otherwise if self._data.auto_format else f"set data.auto_format=true, or {otherwise}"

    def report(self) -> None:
        for (fault, fix), count in self._counts.items():
            first = self._first[fault, fix]
            message = f"{self.setting}: {count} of {self.rows} prompts {fault} (first {first}); {fix}"
            self.report_gap(count, message, "data.prompt_template")

    def report_gap(self, count: int, message: str, key: str) -> None:
        """Report what `count` prompts lack. Only a few may be exceptions that need nothing."""
        if count > MOST_SHARE * self.rows and not self._has_episodes:
            harmful(Harmful.INCOMPLETE_PROMPTS, message, key)
        else:
            warn(ADVICE, message, key)
