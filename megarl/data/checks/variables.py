"""Find values of a chat template's variables that the template reads as something else than they say."""

from collections.abc import Iterable
from typing import Any

from megarl.config import DataConfig
from megarl.config.yaml12 import SWITCH_WORDS
from megarl.data.chat.conversations import Turn
from megarl.data.chat.templates import QUESTION, TOOL, try_render, with_variables
from megarl.data.problems import Problem
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import harmful, shortened

MOST_VALUES = 64  # of one variable in the rows, that are tried
_ANSWER: Turn = {"role": "assistant", "content": "2", "reasoning_content": "3"}
_PROBES = (([QUESTION], ()), ([QUESTION, _ANSWER, QUESTION], ()), ([QUESTION], (TOOL,)))  # messages and tools
_MEANINGLESS = {str: "megarl", int: 7, float: 7.5}  # a value of each type that no template knows


def check_variables(data: DataConfig, problems: Iterable[Problem], tokenizer: Any) -> None:
    """Report the values in the config and in the rows that the template doesn't take for what they mean."""
    for name, value in data.chat_template_kwargs.items():
        key = f"data.chat_template_kwargs.{name}"
        if fix := _fix(data, tokenizer, name, value):
            harmful(Harmful.TEMPLATE_VARIABLE, f"{key}={shortened(repr(value))}: {fix}", key)
    for name, first_rows in _values_in(problems).items():
        for value, row in first_rows.items():
            if fix := _fix(data, tokenizer, name, value):
                words = f"{row}: chat_template_kwargs has {name}: {shortened(repr(value))}; {fix}"
                harmful(Harmful.TEMPLATE_VARIABLE, words, "data.train")


def _values_in(problems: Iterable[Problem]) -> dict[str, dict[Any, str]]:
    """Return the texts and numbers that each variable has, each with its first row."""
    values: dict[str, dict[Any, str]] = {}
    for problem in problems:
        for name, value in problem.template_kwargs.items():
            if type(value) in _MEANINGLESS and len(first_rows := values.setdefault(name, {})) < MOST_VALUES:
                first_rows.setdefault(value, problem.id)
    return values


def _fix(data: DataConfig, tokenizer: Any, name: str, value: Any) -> str:
    """Return what to write instead, if the template treats a value like any other of its type, against its meaning."""

    def rendered(setting: Any) -> list[str]:
        changed = with_variables(data, {name: setting})
        return [try_render(changed, tokenizer, chat, True, tools) for chat, tools in _PROBES]

    if type(value) not in _MEANINGLESS or (as_given := rendered(value)) != rendered(_MEANINGLESS[type(value)]):
        return ""
    meanings = _meanings(value)
    for meaning in meanings:
        if rendered(meaning) != as_given:
            meant = str(meaning).lower()
            return f"this model's chat template doesn't read that as {meant}; write {meant}, without quotes"
    is_unknown_word = isinstance(value, str) and not meanings and value not in str(tokenizer.chat_template)
    if is_unknown_word and rendered(True) != rendered(False):
        return "this model's chat template has a switch of that name; write true or false, without quotes"
    return ""


def _meanings(value: str | float) -> list[bool | int]:
    word = str(value).strip().casefold().removesuffix(".0")
    meanings: list[bool | int] = [SWITCH_WORDS[word]] if word in SWITCH_WORDS else []
    if isinstance(value, str) and word.removeprefix("-").isdecimal() and len(word) < 20:
        meanings.append(int(word))
    return meanings
