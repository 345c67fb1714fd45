"""The one type of messages, tool calls and tools, which rows of every file format and spelling are read into.

The models' fields are all that megarl reads. Further keys stay for the chat template; see unread_keys.py.
"""

import json
import re
from contextlib import suppress
from typing import Annotated, Any

from pydantic import AliasChoices, BaseModel, BeforeValidator, ConfigDict, Field, ValidationError

from megarl.data.printed import printed_value

Turn = dict[str, Any]  # a Message as templates read it: without null fields, and with `weight` only if that isn't 1
LOSS_FLAGS = ("weight", "loss", "loss_weight", "loss_mask", "step_loss_mask", "train", "training", "trainable")
ROLES = {  # the spellings of each role, also as ShareGPT's `from`
    **{role: role for role in ("system", "developer", "ipython")},
    **dict.fromkeys(("human", "user"), "user"),
    **dict.fromkeys(("gpt", "chatgpt", "assistant", "model", "ai", "bot"), "assistant"),
    **dict.fromkeys(("function_call", "tool_call"), "function_call"),  # an assistant's message of calls as JSON
    **dict.fromkeys(("observation", "function", "function_response", "tool_response", "tool"), "tool"),
}
_STRUCTURE = re.compile(r"""\s*"?(\[\s*\\?"?)?\{\s*\\*["']""")  # begins the text of a mapping, or of a list of them
_MESSAGES = re.compile(r"""\s*\[\s*\{\s*["'](role|from|content|value)["']\s*:""")  # begins a list of them
_ROLE = re.compile(r"""["'](role|from)["']\s*:\s*["'](system|user|human|assistant|gpt)\b""")


class BadMessage(ValueError):
    """A list of messages or tools has one that can't be used. The text says which, and why."""


def decoded(value: Any) -> Any:
    """Return the mapping, or the list of mappings, that a JSON text spells; any other value as it is."""
    if isinstance(value, str) and _STRUCTURE.match(value):
        with suppress(ValueError, RecursionError):
            return decoded(json.loads(value))
    return value


def _items(value: Any) -> list[Any]:
    """Return a list, one item or the JSON text of either as a list of decoded items."""
    value = decoded(value)
    if value in (None, "", "[]"):
        return []
    return [*map(decoded, value if isinstance(value, list) else [value])]


class _Part(BaseModel):
    model_config = ConfigDict(extra="allow")


def _unquoted(arguments: Any) -> Any:
    """Return the mapping of a JSON text that was encoded twice; any other value as it is."""
    return decoded(arguments) if isinstance(arguments, str) and arguments.startswith('"') else arguments


class Function(_Part):
    name: str = Field(min_length=1)
    arguments: Annotated[dict[str, Any] | str, BeforeValidator(_unquoted)] = Field(
        {}, validation_alias=AliasChoices("arguments", "args", "parameters", "input")
    )


def _nested(call: Any) -> Any:
    """Return a call in OpenAI's shape, also if it has the function's keys at its top."""
    if not isinstance(call, dict):
        return call
    call = _without_null_keys(call)
    function = decoded(call.pop("function", {}))
    outer = {"id": call.pop("id")} if "id" in call else {}
    call.pop("type", None)
    call.pop("index", None)
    return outer | {"function": call | _without_null_keys(function) if isinstance(function, dict) else function}


class Call(BaseModel):
    id: str | int | None = None
    type: str = "function"
    function: Function


class Message(_Part):
    role: str
    content: str = ""
    reasoning_content: str | None = None
    reasoning: str | None = None
    thinking: str | None = None
    tool_calls: Annotated[list[Annotated[Call, BeforeValidator(_nested)]], BeforeValidator(_items)] | None = None
    tool_call_id: str | int | None = None
    tool_responses: Any = None
    name: str | None = None
    weight: float | None = None


class Tool(_Part):
    """A function's definition. Its `type` stands here if it isn't wrapped in a `function`."""

    type: str | None = None
    name: str = Field(min_length=1)
    description: str | None = None
    parameters: dict[str, Any] | list[Any] | None = None
    strict: bool | None = None
    defer_loading: bool | None = None


def _validated[Part: _Part](kind: type[Part], value: Any, what: str) -> Part:
    try:
        return kind.model_validate(value)
    except ValidationError as error:
        first = error.errors()[0]
        raise BadMessage(f"{what}: {'.'.join(map(str, first['loc']))}: {first['msg']}") from None


def messages_of(value: Any) -> tuple[Turn, ...]:
    """Return a list of messages, one message or the JSON text of either as turns; () for any other value.

    Raises BadMessage.
    """
    if isinstance(value, str) and not _STRUCTURE.match(value):
        return ()
    messages = _items(value)
    mappings = [item for item in messages if isinstance(item, dict)]
    if not mappings and isinstance(value, str) and _is_cut_off(value):
        raise BadMessage("it begins like a list of messages, but is not valid JSON or Python")
    # A text or a mapping may well be other data that has a `role`, such as a person's.
    has_role = isinstance(value, list) and any("role" in item for item in mappings)
    if not has_role and not any(map(_is_message, mappings)):
        return ()
    turns: list[Turn] = []
    for number, message in enumerate(messages, 1):
        message = _with_role(number, message)
        if message["role"] == "function_call":
            message = _with_calls(number, message, turns)
        turns += [_turn(number, part) for part in _without_parts(number, message)]
    return tuple(turns)


def _is_message(item: dict[str, Any]) -> bool:
    has_body = item.keys() & {"value", "content", "tool_calls", "function_call"}
    return bool(has_body) and str(item.get("role") or item.get("from")).casefold() in ROLES


def _is_cut_off(text: str) -> bool:
    """Return whether a text begins a list of messages, and isn't a whole one that further text follows."""
    if not _MESSAGES.match(text) or not _ROLE.search(text):
        return False
    with suppress(ValueError, RecursionError):
        json.JSONDecoder().raw_decode(text.lstrip())
        return False
    whole, end, further = text.strip().rpartition("}]")
    return not (further and isinstance(printed_value(whole + end), list))


def _with_role(number: int, message: Any) -> dict[str, Any]:
    message = _without_null_keys(message) if isinstance(message, dict) else {}  # Parquet gives each message all keys
    if "role" not in message and "from" in message:
        if not (role := ROLES.get(str(message.pop("from")).casefold())):
            raise BadMessage(f"message {number} needs a `value`, and as `from` one of {', '.join(ROLES)}")
        message["role"] = role
    if not isinstance(message.get("role"), str):
        raise BadMessage(f"message {number} has no role")
    if "value" in message and "content" not in message:
        message["content"] = message.pop("value")
    return message | {"role": ROLES.get(message["role"].strip().casefold(), message["role"])}


def _with_calls(number: int, message: dict[str, Any], turns: list[Turn]) -> dict[str, Any]:
    """Return a message of calls as the assistant's. It takes the assistant's message before it off the `turns`."""
    before = turns.pop() if turns and turns[-1]["role"] == "assistant" else {}
    reasoning, end, calls = "", "", decoded(message.get("content"))
    if isinstance(calls, str):
        reasoning, end, calls = calls.rpartition("</think>")
    calls = _items(calls)
    if not calls or not all(isinstance(call, dict) and "name" in call for call in calls):
        raise BadMessage(f"the function_call of message {number} is not JSON with a name and arguments")
    content, calls = reasoning + end + before.get("content", ""), [*before.get("tool_calls", ()), *calls]
    flags = {"weight": before.get("weight", 1), "loss": _weight(number, dict(message))} if before else {}
    return before | message | flags | {"role": "assistant", "content": content, "tool_calls": calls}


def _without_parts(number: int, message: dict[str, Any]) -> list[dict[str, Any]]:
    """Return a message with its content's parts in its fields, behind a message for each tool result among them."""
    content = message.get("content", "")
    if isinstance(content, str):
        return [message]
    parts: list[Any] = content if isinstance(content, list) else [None]
    kinds = [str(part.get("type")) if isinstance(part, dict) else "" for part in parts]
    if not {*kinds} <= {"text", "input_text", "output_text", "thinking", "tool_use", "tool_result"}:
        if message["role"] == "tool":
            return [message | {"content": json.dumps(content, ensure_ascii=False, default=str)}]
        advice = "; for images in a prompt, set data.images=true" * any("image" in kind for kind in kinds)
        raise BadMessage(f"the content of message {number} is not text{advice}")
    message, results = message | {"content": ""}, []
    for kind, part in zip(kinds, map(_without_null_keys, parts), strict=True):
        del part["type"]
        if kind == "tool_use":
            message["tool_calls"] = [*_items(message.get("tool_calls")), part]
        elif kind == "tool_result":
            results += _without_parts(number, {"role": "tool", "tool_call_id": part.pop("tool_use_id", None), **part})
        else:
            key, field = ("thinking", "thinking") if kind == "thinking" else ("text", "content")
            text = part.pop(key, "")
            if isinstance(text, list):  # Mistral's thinking has parts of its own
                text = _without_parts(number, {"role": "assistant", "content": text})[-1]["content"]
            if not isinstance(text, str):
                raise BadMessage(f"a part's `{key}` in message {number} is not text")
            message[field] = f"{message.get(field, '')}{text}"
            message |= {f"content.{name}": value for name, value in part.items()}  # which nothing reads
    return results if results and not message["content"] else [*results, message]


def _weight(number: int, message: dict[str, Any]) -> float:
    """Take a message's loss flags out of it, and return their value."""
    flags = {key: message.pop(key) for key in LOSS_FLAGS if key in message}
    try:
        weights = {float({"true": 1, "false": 0}.get(str(flag).casefold(), flag)) for flag in flags.values()}
        (weight,) = weights or {1.0}
    except TypeError, ValueError:
        raise BadMessage(f"message {number} needs one number or boolean in {' and '.join(flags)}") from None
    return weight


def _turn(number: int, message: dict[str, Any]) -> Turn:
    weight = _weight(number, message)
    if weight != 1 and message["role"] == "assistant":  # no other role is trained on
        message["weight"] = weight
    calls = [
        call for key in ("tool_calls", "function_call", "function_calls") for call in _items(message.pop(key, None))
    ]
    if calls:
        message["tool_calls"] = calls
    checked = _validated(Message, message, f"message {number}")
    turn = _without_null_keys(message) | {"content": checked.content}
    if checked.tool_calls:
        turn["tool_calls"] = [_without_null_keys(call.model_dump()) for call in checked.tool_calls]
    return turn


def calls_of(turn: Turn, decodes: bool = True) -> list[dict[str, Any]]:
    """Return a message's tool calls as templates expect them: a `function` each, with `arguments` as a mapping.

    Unless it `decodes` them, arguments that are a JSON text stay as they are written.
    """
    if "tool_calls" not in turn:
        return []
    calls = _from_json(turn.get("tool_calls")) or []
    found = []
    for call in calls if isinstance(calls, list) else [calls]:
        call = call if isinstance(call, dict) else {"name": call}
        function = call.get("function")
        if not isinstance(function, dict):
            function = {key: call[key] for key in ("name", "arguments") if key in call}
        arguments = function.get("arguments") or {}
        arguments = _from_json(arguments) if decodes else arguments
        found.append({"type": "function", **call, "function": function | {"arguments": arguments}})
    return found


def _from_json(value: Any) -> Any:
    if isinstance(value, str):
        with suppress(ValueError, RecursionError):
            return json.loads(value)
    return value


def is_empty(turn: Turn) -> bool:
    """Return whether a message has neither text nor a tool call."""
    return not turn["content"].strip() and not turn.get("tool_calls")


def is_plain_text(turn: Turn) -> bool:
    """Return whether a message is the assistant's, with no calls, results or reasoning beside its text."""
    parts = ("tool_calls", "tool_responses", "reasoning_content", "reasoning", "thinking")
    return turn["role"] == "assistant" and not any(turn.get(part) for part in parts)


def is_trained(turn: Turn) -> bool:
    """Return whether a message is the assistant's, and no loss flag excludes it."""
    return turn["role"] == "assistant" and turn.get("weight") != 0


def reply_of(turns: tuple[Turn, ...]) -> tuple[Turn, ...]:
    """Return the part of an answer column's messages that responds to the prompt."""
    if turns[0]["role"] == "assistant":
        return turns
    asked = [i for i, turn in enumerate(turns) if turn["role"] == "user"]
    return turns[asked[-1] + 1 :] if asked else turns[-1:]


def tools_of(value: Any) -> tuple[dict[str, Any], ...]:
    """Return a list of tool definitions, one of them or the JSON text of either; () for names and other values.

    Their keys keep their order, which templates write. Raises BadMessage.
    """
    tools = _items(value)
    if not any(isinstance(tool, dict) or isinstance(tool, str) and _STRUCTURE.match(tool) for tool in tools):
        return ()
    return tuple(_tool(number, tool) for number, tool in enumerate(tools, 1))


def _tool(number: int, tool: Any) -> dict[str, Any]:
    if not isinstance(tool, dict):
        raise BadMessage(f"tool {number} is not a JSON object")
    if tool.get("function") is not None:
        return tool | {"function": _tool(number, decoded(tool["function"]))}
    function: dict[str, Any] = {}
    for key, value in tool.items():
        if key in ("parameters", "input_schema", "inputSchema") and function.get("parameters") is None:
            key, value = "parameters", {} if value == "{}" else decoded(value)
        function[key] = value
    _validated(Tool, function, f"tool {number}")
    return function


def _without_null_keys(mapping: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in mapping.items() if value is not None}
