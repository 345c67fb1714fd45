"""The columns that belong to a row's prompt beside its own: `system`, `tools` and `chat_template_kwargs`."""

import json
from typing import Any

from megarl.config import DataConfig
from megarl.data.benchmarks import Layout, UnusableRow, as_written
from megarl.data.chat.conversations import decoded
from megarl.data.checks.shown import is_placed
from megarl.data.columns import Row, folded, has, value_of
from megarl.data.problems import Problem

KWARGS = "chat_template_kwargs"
# Parameters of apply_chat_template, which are no variables of a template.
_RESERVED = {"tools", "messages", "conversation", "chat_template", "add_generation_prompt", "continue_final_message"}
_RESERVED |= {"tokenize", "strftime_now", "return_assistant_tokens_mask"}


def with_row_settings(data: DataConfig, layout: Layout, row: Row, problem: Problem) -> tuple[Problem, set[str]]:
    """Return the problem with the row's settings, and the folded names of the columns that it is made of."""
    used = set(layout.folded_columns)
    names = set(map(folded, row)) - used
    if problem.tools:
        used |= {"tools", "functions"}
    if KWARGS in names and has(row, KWARGS):
        problem = problem.replaced(template_kwargs=_variables(problem.id, as_written(row, KWARGS)))
        used.add(KWARGS)
    system = value_of(row, "system") if "system" in names and has(row, "system") else None
    if isinstance(system, str) and system.strip() and data.auto_format and not is_placed(data, ["system"]):
        turns = problem.turns or ({"role": "user", "content": problem.text},)
        if not data.system_prompt and turns[0]["role"] != "system":
            problem = problem.replaced(turns=({"role": "system", "content": system}, *turns))
            used.add("system")
    return problem, used


def _variables(where: str, value: Any) -> dict[str, Any]:
    variables = {} if value in (None, "", "{}") else decoded(value)
    if not isinstance(variables, dict):
        raise UnusableRow(f"{where}: column '{KWARGS}' is not a mapping of the chat template's variables")
    if reserved := sorted(variables.keys() & _RESERVED):
        raise UnusableRow(f"{where}: column '{KWARGS}' has {reserved[0]}, which is no variable of a chat template")
    return json.loads(json.dumps({name: value for name, value in variables.items() if value is not None}, default=str))
