"""Render conversations with a model's chat template, and check that the template writes every message."""

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any

from megarl.config import DataConfig
from megarl.data.chat.call_forms import CallForm, probed_form
from megarl.data.chat.conversations import Turn, calls_of
from megarl.data.chat.served import in_harmony, is_harmony, served_tool
from megarl.data.chat.tool_results import in_call_order
from megarl.data.placeholders import filled
from megarl.plugins.images import in_parts, placed
from megarl.runtime.messages.error_text import first_line
from megarl.types import IMAGE_FILES, Image, UserError

Tools = Sequence[dict[str, Any]]  # JSON schemas of functions, as in OpenAI's API

TEMPLATED = "templates applied"  # among the `fields` of a demonstration whose column `templated` is true
CLOCK = datetime(2024, 7, 26)  # the date that chat templates write: Llama 3's own default without a clock
ANSWER = "4megarl2"  # placeholder for an assistant's answer
REASONING = ("reasoning_content", "reasoning", "thinking")  # what templates and data sets call the same field
EXPORTED_DEFAULT = re.compile(r"\{%- set (\w+) = \1 if \1 is defined else (.+) %\}")  # as with_defaults writes it
LOST_TOOLS = "this model's chat template drops `tools`; describe them in a message, or use a template that has tools"

# Probes: what a template makes of them shows how it writes real messages.
QUESTION: Turn = {"role": "user", "content": "1"}
TOOL_NAME = "megarl_probe"
_SCHEMA = {"type": "object", "properties": {"text": {"type": "string", "description": "A text."}}, "required": ["text"]}
TOOL = {"type": "function", "function": {"name": TOOL_NAME, "description": "A tool.", "parameters": _SCHEMA}}
_ONLY_PARTS: dict[str, bool] = {}  # by template
_CALL_FORMS: dict[str, CallForm] = {}  # likewise


class Unwritable(UserError):
    """A chat template rejects or drops a message."""


def chat_of(
    data: DataConfig,
    text: str,
    turns: Sequence[Turn] = (),
    fields: Mapping[str, str] | None = None,
    images: Sequence[Image] = (),
) -> list[Turn]:
    """Return the conversation that the model is to continue: the row's own `turns`, or the problem's `text`.

    The last user message is put into data.prompt_template. `fields`: the columns that the templates name.
    Unless the texts mark their places, the `images` begin the first user message.
    Tool results come in the order of their calls.
    """
    chat = in_call_order(turns) or [{"role": "user", "content": text}]
    if fields and TEMPLATED in fields:
        return placed(chat, images) if images else chat
    for i in [i for i, turn in enumerate(chat) if turn["role"] == "user"][-1:]:
        chat[i] = chat[i] | {"content": fill(data, chat[i]["content"], fields)}
    if data.system_prompt and not any(turn["role"] == "system" for turn in chat):
        chat.insert(0, {"role": "system", "content": filled(data.system_prompt, fields or {})})
    return placed(chat, images) if images else chat


def with_variables(data: DataConfig, variables: Mapping[str, Any]) -> DataConfig:
    """Return the section with a row's own chat_template_kwargs, which overrule the config's."""
    if not variables:
        return data
    return data.model_copy(update={"chat_template_kwargs": {**data.chat_template_kwargs, **variables}})


def fill(data: DataConfig, text: str, fields: Mapping[str, str] | None = None) -> str:
    return filled(data.prompt_template, fields or {}, text)


def reasoning_of(turn: Turn) -> str:
    return next((turn[key] for key in REASONING if isinstance(turn.get(key), str) and turn[key].strip()), "")


def _for_template(tokenizer: Any, chat: Sequence[Turn], as_parts: bool) -> list[Turn]:
    """Return the messages with their reasoning, tool calls and images as this template reads them."""
    messages = [*map(_with_reasoning_fields, chat)]
    if as_parts or any(turn.get(IMAGE_FILES) for turn in chat):
        messages = [_in_parts(turn) if as_parts or turn.get(IMAGE_FILES) else turn for turn in messages]
    if any("tool_calls" in turn for turn in chat):
        messages = _call_form(tokenizer, as_parts).applied(messages)
    return messages


def _in_parts(turn: Turn) -> Turn:
    return in_parts(turn, lambda _: {"type": "image"})


def _with_reasoning_fields(turn: Turn) -> Turn:
    """Return a message with its reasoning under every name that a template may read."""
    if turn["role"] != "assistant" or not (reasoning := reasoning_of(turn)):
        return turn
    has_both = calls_of(turn) and turn["content"]  # gpt-oss's template rejects `thinking` beside both
    return turn | dict.fromkeys(REASONING[:2] if has_both else REASONING, reasoning)


def _call_form(tokenizer: Any, as_parts: bool) -> CallForm:
    def text_of(turns: list[Turn]) -> str:
        chat = [_in_parts(said) if as_parts and said["content"] is not None else said for said in (QUESTION, *turns)]
        with suppress(Exception):  # as in `render`
            return str(tokenizer.apply_chat_template(chat, tools=[TOOL], tokenize=False))
        return ""

    template = str(tokenizer.chat_template)
    if template not in _CALL_FORMS:
        _CALL_FORMS[template] = probed_form(TOOL_NAME, text_of)
    return _CALL_FORMS[template]


def _reads_only_parts(tokenizer: Any) -> bool:
    """Return whether a template for images loses a content that is a string, and writes it as a list of parts."""
    if "image" not in (template := str(tokenizer.chat_template)):
        return False

    def writes(content: Any) -> bool:
        with suppress(Exception):  # as in `render`
            return ANSWER in tokenizer.apply_chat_template([{"role": "user", "content": content}], tokenize=False)
        return False

    if template not in _ONLY_PARTS:
        _ONLY_PARTS[template] = not writes(ANSWER) and writes([{"type": "text", "text": ANSWER}])
    return _ONLY_PARTS[template]


def render(
    data: DataConfig,
    tokenizer: Any,
    chat: Sequence[Turn],
    where: str = "",
    add_generation_prompt: bool = True,
    tools: Tools = (),
) -> str:
    """Render a chat with the tokenizer's template.

    Raises UserError if there is no template, and Unwritable, naming the row `where` the chat comes from, if the
    template can't or won't render it.
    """
    templates = tokenizer.chat_template
    if not templates or isinstance(templates, dict) and "default" not in templates:
        named = f"none named default, but {', '.join(templates)}" if templates else "no chat template"
        raise UserError(f"data.chat_template=true but this model's tokenizer has {named}; use false, or add one")
    try:
        return render_unchecked(data, tokenizer, chat, add_generation_prompt, tools)
    except Exception as error:  # a template is a program: it raises jinja's errors, Python's and its own
        on, fix = _culprit(data, tokenizer, chat, add_generation_prompt, tools)
        at = f"{where}: " if where else ""
        raise Unwritable(f"{at}this model's chat template fails{on}: {first_line(error):.300}; {fix}") from None


def render_all(
    data: DataConfig, tokenizer: Any, chats: Sequence[list[Turn]], places: Sequence[str], tools: Sequence[Tools] = ()
) -> list[str]:
    """Render several chats at once, faster than `render` does one by one. `tools`: those of each chat."""
    if not any(tools):
        with suppress(Exception):  # any type, as in `render`, which then says what is wrong and where
            as_parts = _reads_only_parts(tokenizer)
            return _apply(data, tokenizer, [_for_template(tokenizer, chat, as_parts) for chat in chats], True, ())
    each = zip(chats, places, tools or [()] * len(chats), strict=True)
    return [render(data, tokenizer, chat, where, tools=own) for chat, where, own in each]


def template_defaults(data: DataConfig, tokenizer: Any) -> dict[str, Any]:
    """Return the arguments that exports have written into the chat template. vLLM's parsers don't see them there."""
    template = tokenizer.chat_template if data.chat_template else None
    template = template.get("default") if isinstance(template, dict) else template
    defaults: dict[str, Any] = {}
    for line in (template or "").split("\n"):
        if not (found := EXPORTED_DEFAULT.fullmatch(line)):
            break
        with suppress(ValueError):  # a line of the template's authors
            defaults.setdefault(found[1], json.loads(found[2]))  # the latest export's come first
    return defaults


def _apply(data: DataConfig, tokenizer: Any, chat: list[Any], add_generation_prompt: bool, tools: Tools) -> Any:
    """Return the text of a chat, or the texts of a list of chats."""
    is_served = data.chat_rendering == "vllm"
    tools = [*map(served_tool, tools)] if is_served else list(tools)
    options: dict[str, Any] = {"tools": tools} if tools else {}
    text = tokenizer.apply_chat_template(
        chat,
        add_generation_prompt=add_generation_prompt,
        tokenize=False,
        strftime_now=CLOCK.strftime,
        **data.chat_template_kwargs | options,
    )
    if not (is_served and is_harmony(tokenizer)):
        return text
    if isinstance(text, str):
        return in_harmony(text, chat, tools)
    return [in_harmony(one, own, tools) for one, own in zip(text, chat, strict=True)]


def render_unchecked(
    data: DataConfig, tokenizer: Any, chat: Sequence[Turn], generation: bool, tools: Tools = ()
) -> str:
    as_parts = _reads_only_parts(tokenizer)
    return _apply(data, tokenizer, _for_template(tokenizer, chat, as_parts), generation, tools)


def try_render(data: DataConfig, tokenizer: Any, chat: Sequence[Turn], generation: bool, tools: Tools = ()) -> str:
    """Return the text of a chat, or an empty one if the template fails."""
    try:
        return render_unchecked(data, tokenizer, chat, generation, tools)
    except Exception:  # as in `render`
        return ""


def _culprit(data: DataConfig, tokenizer: Any, chat: Sequence[Turn], generation: bool, tools: Tools) -> tuple[str, str]:
    """Return what a template fails on, and the fix."""
    if not try_render(data, tokenizer, [QUESTION], True):
        return "", "use data.chat_template=false, or fix the template"
    if tools and try_render(data, tokenizer, chat, generation):
        return " on the tools", "give each a name, a description and parameters"
    if chat[0]["role"] == "system" and try_render(data, tokenizer, chat[1:], generation):
        return "", "put the system message (data.system_prompt) into data.prompt_template"
    first = int(chat[0]["role"] == "system" and len(chat) > 1)  # many templates can't render a system message alone
    failing = (i for i in range(first, len(chat)) if not try_render(data, tokenizer, chat[: i + 1], False))
    i = next(failing, len(chat) - 1)
    return f" on message {i + 1} (role {chat[i]['role']})", "change that message, or use another template"


def shape_of(chat: Sequence[Turn], tools: Tools = ()) -> tuple[Any, ...]:
    """Return what decides which parts of a chat a template writes: `check_written` treats equal shapes alike."""
    parts = ((t["role"], bool(t["content"].strip()), bool(reasoning_of(t)), len(calls_of(t))) for t in chat)
    return bool(tools), *parts


def check_written(data: DataConfig, tokenizer: Any, chat: Sequence[Turn], where: str, tools: Tools = ()) -> bool:
    """Raise Unwritable if the template drops a message or a tool call. Return whether it writes the tools, if any.

    If the chat ends with an assistant message, only that one is checked. Reasoning and the text beside a tool call may
    be dropped: templates do that by design.
    """
    is_prompt = chat[-1]["role"] != "assistant"
    marked, marks = with_marks(chat)
    render(data, tokenizer, chat, where, is_prompt, tools)  # so that an error is about the real messages
    text = render(data, tokenizer, marked, where, is_prompt, [TOOL] if tools else ())
    for mark, (i, what) in marks.items():
        if mark not in text and (is_prompt or i == len(chat) - 1):
            is_odd = not what and chat[i]["role"] not in ("user", "assistant")
            fix = "send its text as role user" if is_odd else "use a template that writes it"
            raise Unwritable(
                f"{where}: this model's chat template drops {what}message {i + 1} (role {chat[i]['role']}); {fix}"
            )
    return not tools or TOOL_NAME in text


def with_marks(chat: Sequence[Turn]) -> tuple[list[Turn], dict[str, tuple[int, str]]]:
    """Return the chat with a unique mark for each text and tool name, and mark -> (message number, which part).

    Marks survive trimming and JSON escaping, and unlike a short text they can't be found by accident.
    """
    marked, marks = [], {}
    for i, turn in enumerate(chat):
        calls = calls_of(turn)
        for j, call in enumerate(calls):
            call["function"]["name"] = mark = f"megarl{i}call{j}x"
            marks[mark] = i, f"tool call {j + 1} of "
        if calls:
            turn = turn | {"tool_calls": calls}
        elif turn["content"].strip() or turn["role"] != "system":
            turn = turn | {"content": (mark := f"megarl{i}text")}
            marks[mark] = i, ""
        marked.append(turn)
    return marked, marks
