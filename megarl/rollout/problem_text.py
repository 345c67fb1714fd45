"""Puts another text in the place of a prompt's problem, for recipe.group_hook and recipe.teacher_prompt."""

from typing import Any

from megarl.config import DataConfig
from megarl.data.problems import Problem
from megarl.data.prompts import encode_prompts
from megarl.types import Prompt

PROBLEM_NOT_SHOWN = (
    "the prompt doesn't show the text that it replaces; in a new run or stage (run.init_from), add {problem} to "
    "data.prompt_template"
)


def problem_of(prompt: Prompt) -> str:
    """Return the text that is replaced: the problem, or a conversation's last user message."""
    return next((str(turn["content"]) for turn in reversed(prompt.turns) if turn["role"] == "user"), prompt.text)


def shows_problem(data: DataConfig, prompt: Prompt) -> bool:
    return "{problem}" in data.prompt_template or bool(_problem_columns(prompt))


def with_problem(data: DataConfig, tokenizer: Any, prompt: Prompt, text: str) -> Prompt:
    """Return the prompt with this text as its problem, under the same templates."""
    turns = [*prompt.turns]
    for place in [place for place, turn in enumerate(turns) if turn["role"] == "user"][-1:]:
        turns[place] = turns[place] | {"content": text}
    fields = {name: value for name, value in vars(prompt).items() if name != "token_ids"}
    whole = "\n".join(str(turn["content"]) for turn in turns) if turns else text
    columns = prompt.fields | dict.fromkeys(_problem_columns(prompt), text)
    fields.update(text=whole, turns=tuple(turns), fields=columns)
    problem = Problem(**fields)
    return problem.as_prompt(encode_prompts(data, [problem], tokenizer)[0])


def _problem_columns(prompt: Prompt) -> list[str]:
    """Return the columns through which the templates show the problem, as {row.question} does."""
    return [column for column, text in prompt.fields.items() if text.strip() == problem_of(prompt).strip()]
