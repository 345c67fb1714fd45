"""Finds the parameters of tools whose values don't survive the model's format of calls, in training or when served.

Example values of each parameter are written by the chat template, and read back by the parsers.
"""

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any

from megarl.config import DataConfig
from megarl.data.chat.templates import TOOL_NAME, Tools
from megarl.data.chat.turn_frame import written_call
from megarl.rollout.decoding import Reader
from megarl.rollout.multi_turn.argument_values import Parameters, Schema, types_of
from megarl.rollout.multi_turn.parsing import Parser

_EXAMPLES: dict[str, list[Any]] = {
    "string": ["word", "7", "0123", "0.5", "true", "null", "None", "[]", "{}"],
    "integer": [7, 1],
    "number": [0.5, 1],
    "boolean": [False],
    "null": [None],
}
_DEEPEST = 6  # levels of a schema that are tried; one may refer to itself
_MOST_EXAMPLES = 256  # of a parameter
_NAME = "value"  # of the parameter in a trial
_LOST = object()


@dataclass(frozen=True)
class Change:
    """A value that doesn't arrive as it was written."""

    parameter: str  # tool(parameter)
    written: Any
    read: Any
    is_only_served: bool  # else the format can't tell the two apart, in training either
    fix: str


async def changed_values(data: DataConfig, reader: Reader, parser: Parser, tools: Tools) -> list[Change]:
    """Return a change for each parameter that has any."""
    changes = []
    tried: dict[str, tuple[Any, Any, bool] | None] = {}  # by the parameter's schema
    for tool in tools:
        function = tool.get("function", tool)
        whole = function.get("parameters") or {}
        for name, schema in whole.get("properties", {}).items():
            bare = (
                {key: value for key, value in schema.items() if key not in ("description", "title")}
                if isinstance(schema, dict)
                else schema
            )
            alone = whole | {"properties": {_NAME: bare}, "required": [_NAME]}
            if (key := json.dumps(alone, sort_keys=True)) not in tried:
                tried[key] = await _first_change(data, reader, parser, alone)
            if change := tried[key]:
                fix = _fix(Parameters(whole).types(schema), change[0])
                changes.append(Change(f"{function['name']}({name})", *change, fix))
    return changes


async def _first_change(
    data: DataConfig, reader: Reader, parser: Parser, schema: Schema
) -> tuple[Any, Any, bool] | None:
    """Return (written, read, whether only vLLM's server reads that); a change in training goes before the others."""
    tools = [{"type": "function", "function": {"name": TOOL_NAME, "description": "A tool.", "parameters": schema}}]
    served_change = None
    for value in islice(_examples(Parameters(schema), schema["properties"][_NAME]), _MOST_EXAMPLES):
        call = written_call(data, reader.tokenizer, {_NAME: value})
        text = reader.text_of(reader.tokenizer(call, add_special_tokens=False)["input_ids"])
        trained = _argument((await parser.parse(text, tools)).calls)
        if trained is not _LOST and not _is_same(trained, value):
            return value, trained, False
        if served_change is None:
            served = _argument((await parser.parse(text, tools, as_served=True)).calls)
            served_change = None if served is _LOST or _is_same(served, value) else (value, served, True)
    return served_change


def _examples(parameters: Parameters, schema: Schema, depth: int = 0) -> Iterator[Any]:
    for choice in parameters.choices(schema):
        if "enum" in choice or "const" in choice:
            yield from choice.get("enum", [choice.get("const")])
            continue
        types = types_of(choice)
        for name in sorted(types):
            yield from _EXAMPLES.get(name, ())
        if depth < _DEEPEST and (depth == 0 or len(types) < len(_EXAMPLES)):  # not within a value of any type
            yield from _objects(parameters, choice, depth + 1) if "object" in types else ()
            yield from _arrays(parameters, choice, depth + 1) if "array" in types else ()


def _objects(parameters: Parameters, choice: dict[str, Any], depth: int) -> Iterator[dict[str, Any]]:
    for key in choice.get("properties") or ["key"]:
        yield from ({key: value} for value in _examples(parameters, parameters.of_member(choice, key), depth))


def _arrays(parameters: Parameters, choice: dict[str, Any], depth: int) -> Iterator[list[Any]]:
    """Vary one item at a time."""
    places = range(len(choice.get("prefixItems", ())) or 1)
    items = [
        [*islice(_examples(parameters, parameters.of_member(choice, place), depth), _MOST_EXAMPLES)] for place in places
    ]
    usual = [values[0] for values in items if values]
    for place, values in enumerate(items if all(items) else ()):
        yield from ([*usual[:place], value, *usual[place + 1 :]] for value in values)


def _argument(calls: Sequence[tuple[str, ...]]) -> Any:
    try:
        return json.loads(calls[0][1])[_NAME]
    except ValueError, LookupError, TypeError:  # the template and the parser don't fit, which other checks report
        return _LOST


def _is_same(read: Any, written: Any) -> bool:
    return json.dumps(read, sort_keys=True) == json.dumps(written, sort_keys=True)


def _fix(types: set[str], written: Any) -> str:
    """Return type hints that every format keeps."""
    if "null" in types and len(types) == 2 and written in (None, "None", "null"):
        return "drop `| None` from the type hint, and keep the default"
    if isinstance(written, (dict, list)):
        return "use list[int], list[str] or the like, a parameter for each value, or a str that holds JSON"
    return "use one type, such as str, or a parameter for each type"


def warnings_of(changes: Sequence[Change]) -> Iterator[str]:
    """Yield a line for each kind of change, with one example."""
    kinds: dict[tuple[bool, str], list[Change]] = {}
    for change in changes:
        kinds.setdefault((change.is_only_served, change.fix), []).append(change)
    for (is_only_served, fix), of_kind in kinds.items():
        names, first = ", ".join(dict.fromkeys(change.parameter for change in of_kind)), of_kind[0]
        example = f"{first.written!r} arrives as {first.read!r}"
        if is_only_served:
            yield f"vllm serve would give {names} other values than training does: {example}; {fix}"
        else:
            yield f"this model's format of tool calls is ambiguous for {names}: {example}; {fix}"
