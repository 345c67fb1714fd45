"""Report the keys of messages, tool calls and tools that neither megarl nor the chat template reads."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any

from megarl.config.yaml12 import SWITCH_WORDS
from megarl.data.chat.conversations import ROLES, Function, Message, Tool, is_empty
from megarl.data.problems import Problem
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import harmful, printable, shortened

SHOWN = 20  # keys of a set that a message names
# Names of what belongs to a message's text, and of what decides whether it is trained on.
_OF_TEXT = re.compile(
    r"(^|_)((tool|func)|(call|arg|argument|param|parameter|schema|reason|reasoning|think|thinking|thought|rationale)s?"
    r"(_|$)|analysis$|cot$)|^(text|value)$"
)
_OF_LOSS = re.compile(r"(^|_)(loss|mask|weight|train|learn|label|target|supervis|ignor|skip|exclu|keep|grad(?!e))")
_NESTED = ("function", "arguments", "parameters", "text")  # templates read these of calls, tools and parts
_METADATA = re.compile(r"(^|_)(ids?|(finish|stop)_reason|tokens|count|time|timestamp|ms)$")


def check_keys(problems: Sequence[Problem], template: str, is_sft: bool) -> list[str]:
    """Return a warning of the unread keys. Those that may change what is trained are a harmful finding."""
    counts, first, matters = Counter[tuple[str, str]](), dict[tuple[str, str], str](), set[tuple[str, str]]()
    for problem in problems:
        keys = [entry for entry in _further_keys(problem, is_sft) if entry[2] not in (None, "", [], {})]
        counts.update({(owner, key) for owner, key, _, _ in keys})
        for owner, key, _, may_matter in keys:
            first.setdefault((owner, key), problem.id)
            if may_matter:
                matters.add((owner, key))
    unread = [(owner, key) for owner, key in counts if not _reads(template, owner, key)]

    def described(keys: list[tuple[str, str]]) -> str:
        names = (
            f"{owner} '{shortened(key)}' ({counts[owner, key]} rows, first {first[owner, key]})"
            for owner, key in keys[:SHOWN]
        )
        return printable(f"neither megarl nor the chat template reads {', '.join(names)}")

    if serious := [key for key in unread if key in matters]:
        fix = "which may change what is trained; rename them as docs/data.md lists, or remove them"
        harmful(Harmful.UNREAD_KEYS, f"{described(serious)}, {fix}", "data.train")
    others = [key for key in unread if key not in matters]
    return [described(others)] if others else []


def _reads(template: str, owner: str, key: str) -> bool:
    if owner == "a message's key" and key in _NESTED:
        return False
    name = re.escape(key)
    return bool(re.search(rf"\b{name}\b" if owner == "the variable" else rf"\.{name}\b|(['\"]){name}\1", template))


@lru_cache(maxsize=1024)
def _in_snake_case(key: str) -> str:
    return re.sub(r"(?<=[a-z])(?=[A-Z])|[-. ]", "_", key).casefold()


def _may_be_loss_flag(name: str, value: Any) -> bool:
    """Return whether a key is named like a loss flag, and isn't a text such as a `target_language`."""
    return bool(_OF_LOSS.search(name)) and (not isinstance(value, str) or value.strip().casefold() in SWITCH_WORDS)


def _further_keys(problem: Problem, is_sft: bool) -> Iterator[tuple[str, str, Any, bool]]:
    """Yield what megarl doesn't read: its owner, its name, its value, and whether it may change what is trained."""
    turns = (*problem.turns, *problem.reply)
    beside_text = {key for turn in turns if not is_empty(turn) for key in turn}
    for turn in turns:
        if turn["role"] not in ROLES:
            yield "the role", turn["role"], True, is_sft
        is_target = is_sft and turn["role"] == "assistant"
        for key in sorted(turn.keys() - Message.model_fields.keys()):
            name, value = _in_snake_case(key.removeprefix("content.")), turn[key]
            is_text = turn["role"] == "assistant" and _OF_TEXT.search(name) or name in ("tools", "functions")
            is_text = is_text or is_empty(turn) and key not in beside_text and not isinstance(value, int)
            is_repeated = isinstance(value, str) and value.strip() in turn["content"]  # as SWE-agent's `thought`
            is_part = is_text and not is_repeated or is_target and _may_be_loss_flag(name, value)
            yield "a message's key", key, value, bool(is_part and not _METADATA.search(name))
        for function in (call["function"] for call in turn.get("tool_calls", ())):
            for key in sorted(function.keys() - Function.model_fields.keys()):
                is_flag = is_sft and _may_be_loss_flag(_in_snake_case(key), function[key])
                is_of_call = not function["arguments"] or _OF_TEXT.search(_in_snake_case(key)) or is_flag
                yield "a tool call's key", key, function[key], bool(is_of_call and not _METADATA.search(key))
    for tool in problem.tools:
        function = tool.get("function") or tool
        for key, value in (tool | function).items():
            if key not in Tool.model_fields and key != "function":
                yield "a tool's key", key, value, not function.get("parameters") and isinstance(value, dict | list)
    for key, value in problem.template_kwargs.items():
        yield "the variable", key, value, isinstance(value, list | dict) or " " in str(value)  # text for the prompt
