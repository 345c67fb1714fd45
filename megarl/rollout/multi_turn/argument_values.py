"""Gives the arguments of a tool call the values that the policy wrote, in formats that don't write JSON.

vLLM's parsers read such values as text, and convert them by only a part of the tool's schema. So they get no schema
here, and the whole schema decides.
"""

import json
import re
from collections.abc import Callable
from typing import Any

Schema = Any  # of JSON Schema: a mapping, or a boolean
Coerce = Callable[[str, list[str]], Any]  # vLLM's conversion of a text to the first of some types that takes it

WITH_QUOTES = ("gemma4",)  # parsers of formats that quote strings, and that drop the quotes
AS_TEXT = ("qwen3_coder", "qwen3_xml", "glm45", "glm47")  # formats with a string and another value written alike
AS_JSON = ("mistral",)  # whose parser would convert a string that the schema allows
CORRECTED = (*WITH_QUOTES, *AS_TEXT, *AS_JSON)

QUOTED = "\ufdd0"  # a noncharacter, which marks the start of a quoted string on its way through the parser
_QUOTE, _CALL = '<|"|>', "<|tool_call>"
_STRING = re.compile(f"{re.escape(_QUOTE)}(.*?{re.escape(_QUOTE)})", re.DOTALL)
_OF_PYTHON = {"True": True, "False": False, "None": None}  # as templates print them
_TYPES = {str: "string", int: "integer", float: "number", bool: "boolean", list: "array", dict: "object"}
_ALL_TYPES = {*_TYPES.values(), "null"}
_UNREADABLE = object()


def with_marked_quotes(text: str) -> str:
    """Return a turn of Gemma 4 with QUOTED at the start of each string of its calls."""
    said, *calls = text.split(_CALL)
    return _CALL.join([said, *(_STRING.sub(lambda match: _QUOTE + QUOTED + match[1], call) for call in calls)])


class Parameters:
    """The JSON schema of a tool's arguments."""

    def __init__(self, schema: Schema) -> None:
        self.schema = schema

    def choices(self, schema: Schema, depth: int = 0) -> list[dict[str, Any]]:
        """Return the alternatives of a part of the schema, without references and unions."""
        if not isinstance(schema, dict) or depth > 16:
            return [{}]
        if "$ref" in schema:
            return self.choices(self._referred(str(schema["$ref"])), depth + 1)
        members = schema.get("anyOf") or schema.get("oneOf") or schema.get("allOf")
        choices = [choice for member in members for choice in self.choices(member, depth + 1)] if members else [schema]
        return [*choices, {"type": "null"}] if schema.get("nullable") else choices

    def _referred(self, reference: str) -> Schema:
        schema = self.schema
        for name in reference.split("/")[1:]:
            schema = schema.get(name) if isinstance(schema, dict) else None
        return schema

    def types(self, schema: Schema) -> set[str]:
        return {name for choice in self.choices(schema) for name in types_of(choice)}

    def of_member(self, schema: Schema, key: str | int) -> Schema:
        """Return the schema of an object's value, or of an array's item."""
        members = []
        for choice in self.choices(schema):
            if isinstance(key, str) and "object" in types_of(choice):
                members.append(choice.get("properties", {}).get(key, choice.get("additionalProperties", {})))
            elif isinstance(key, int) and "array" in types_of(choice):
                first = choice.get("prefixItems", ())
                members.append(first[key] if key < len(first) else choice.get("items", {}))
        return {"anyOf": members}


def types_of(choice: dict[str, Any]) -> set[str]:
    """Return the types that one of `Parameters.choices` allows; all, if it names none."""
    if listed := choice.get("enum", [choice["const"]] if "const" in choice else []):
        return {*map(_type_of, listed)}
    named = choice.get("type", [])
    return {*([named] if isinstance(named, str) else named)} or _ALL_TYPES


def typed_arguments(arguments: str, schema: Schema, parser: str, coerce: Coerce) -> str:
    """Return a call's arguments as JSON, from those that one of the CORRECTED parsers has read without a schema."""
    texts = _json(arguments)
    if parser in AS_JSON or not isinstance(texts, dict):
        return arguments
    return json.dumps(_typed(texts, Parameters(schema), schema, parser in WITH_QUOTES, coerce), ensure_ascii=False)


def _typed(value: Any, parameters: Parameters, schema: Schema, has_quotes: bool, coerce: Coerce) -> Any:
    def member(key: str | int, inner: Any) -> Any:
        return _typed(inner, parameters, parameters.of_member(schema, key), has_quotes, coerce)

    if isinstance(value, dict):
        entries = ((key.replace(QUOTED, ""), inner) for key, inner in value.items())
        return {key: member(key, inner) for key, inner in entries}
    if isinstance(value, list):
        return [member(place, inner) for place, inner in enumerate(value)]
    return _read(value, parameters.types(schema), coerce) if isinstance(value, str) else value


def _read(text: str, types: set[str], coerce: Coerce) -> Any:
    """Return the value of these types that a chat template writes as this text; if there is none, what vLLM reads."""
    if QUOTED in text:
        text = text.replace(QUOTED, "")
    else:
        value = _OF_PYTHON[text] if text in _OF_PYTHON else _json(text)
        is_allowed = _type_of(value) in types or (type(value) is int and "number" in types)
        if is_allowed and not isinstance(value, str) and text == text.strip():
            return value
    return text if "string" in types else coerce(text, sorted(types))


def _json(text: str) -> Any:
    try:
        value = json.loads(text)
        json.dumps(value, allow_nan=False)
    except ValueError, RecursionError:
        return _UNREADABLE
    return value


def _type_of(value: Any) -> str:
    return "null" if value is None else _TYPES.get(type(value), "")
