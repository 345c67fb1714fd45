"""Report the rows in which a conversation goes on after a tool call that has no result."""

from collections.abc import Iterable

from megarl.data.chat.tool_results import name_of, rounds_of, with_results_apart
from megarl.data.problems import Problem
from megarl.runtime.messages.terminal import printable, shortened


def check_results(problems: Iterable[Problem]) -> list[str]:
    """Return a warning if there are such rows."""
    count, first = 0, ""
    for problem in problems:
        rounds = rounds_of(with_results_apart([*problem.turns, *problem.reply]))
        call = next((call for calling in rounds for call in calling.unanswered), None)
        if call is not None:
            count += 1
            first = first or f"{problem.id}, which calls '{shortened(name_of(call))}'"
    if not count:
        return []
    return [printable(f"{count} rows have a tool call without a result message of its own, first {first}")]
