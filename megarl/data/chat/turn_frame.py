"""Probe a chat template for what it writes around the assistant's turn: openings, stop tokens and later messages."""

import re
from collections.abc import Sequence
from contextlib import suppress
from itertools import chain, count, takewhile
from os.path import commonprefix
from pathlib import Path
from typing import Any, NamedTuple

from megarl.config import DataConfig
from megarl.data.chat.call_forms import CALL_ID
from megarl.data.chat.conversations import Turn
from megarl.data.chat.templates import (
    ANSWER,
    QUESTION,
    TOOL,
    TOOL_NAME,
    Unwritable,
    chat_of,
    render,
    render_unchecked,
    try_render,
    with_marks,
)
from megarl.models.storage.generation import generation_settings, stop_tokens
from megarl.rewards.reasoning import after_reasoning
from megarl.runtime.messages.error_text import first_line
from megarl.types import UserError

# Tags and boxes at the end of a prompt that a response is to fill. Tags that name the speaker don't count.
OPENINGS = re.compile(r"(?:(?:<(?!(?:assistant|model|bot|ai|gpt|s|bos)>)[A-Za-z]\w*>|\\f?box(?:ed)?\{)\s*)+\Z")


class Frame(NamedTuple):
    """What a prompt has already written of the response, and what ends the assistant's turn after it."""

    opened: str
    closing: str


def frame(data: DataConfig, tokenizer: Any) -> Frame:
    """Return the frame of a response, from the prompt template or from how the chat template writes an answer."""
    if not data.chat_template:
        return Frame(_openings(data.prompt_template.rpartition("{problem}")[2]), "")
    chat = chat_of(data, "1")
    prompt = render(data, tokenizer, chat)
    before, closing = _around_answer(data, tokenizer, chat)
    if before and prompt.startswith(before.rstrip()):
        return Frame(prompt[len(before.rstrip()) :].lstrip(), closing)
    asked = render(data, tokenizer, chat, add_generation_prompt=False)
    return Frame(_openings(prompt.removeprefix(asked)), closing)


def closing_tokens(data: DataConfig, tokenizer: Any) -> set[int]:
    """Return the special tokens with which the chat template ends an assistant's answer or tool call."""
    if not data.chat_template:
        return set()
    special = special_ids(tokenizer)
    if closing := special & {*_encoded(tokenizer, frame(data, tokenizer).closing)}:
        return closing | special & {*_encoded(tokenizer, probe_call(data, tokenizer))[-1:]}
    return {*role_tokens(data, tokenizer).values()}


def response_end(data: DataConfig, tokenizer: Any) -> int:
    """Return the token with which the policy ends an answer."""
    closing = closing_tokens(data, tokenizer)
    written = [token for token in _encoded(tokenizer, frame(data, tokenizer).closing) if token in closing]
    if written or not closing:
        return int(written[0] if written else tokenizer.eos_token_id)
    return role_tokens(data, tokenizer).get("user", min(closing))


def role_tokens(data: DataConfig, tokenizer: Any) -> dict[str, int]:
    """Return role -> the special token that opens its messages, if that token is what ends the assistant's turn.

    That is so for templates without an end-of-turn token, such as GLM's. For all others the result is empty.
    """
    found: dict[str, int] = {}
    if not frame(data, tokenizer).closing:
        for role in ("user", "tool"):
            with suppress(Unwritable):
                first = messages_behind(data, tokenizer, [{"role": role, "content": "1"}])[0]
                found |= {role: first} if first in special_ids(tokenizer) else {}
    return found


def probe_call(data: DataConfig, tokenizer: Any) -> str:
    """Return the assistant's turn in which it calls TOOL with the text ANSWER; empty if the template writes none."""
    call = written_call(data, tokenizer, {"text": ANSWER})
    return call if ANSWER in call else ""


def written_call(data: DataConfig, tokenizer: Any, arguments: dict[str, Any]) -> str:
    """Return the assistant's turn in which it calls TOOL with these arguments, as the template writes it."""
    calling = _calling(TOOL_NAME)
    calling["tool_calls"][0]["function"]["arguments"] = arguments
    prompt = try_render(data, tokenizer, [QUESTION], True, [TOOL])
    whole = try_render(data, tokenizer, [QUESTION, calling], False, [TOOL])
    shared = commonprefix([prompt.removesuffix(frame(data, tokenizer).opened), whole])
    return whole[len(shared) :].rstrip()


def called_tools(data: DataConfig, tokenizer: Any, text: str) -> list[str]:
    """Return the names of the tools that a turn calls in the way that the template writes calls."""
    opening, is_written, _ = after_reasoning(probe_call(data, tokenizer)).lstrip().partition(TOOL_NAME)
    return re.findall(re.escape(opening) + r"([\w.-]+)", after_reasoning(text)) if is_written and opening else []


def _calling(*names: str, ids: Sequence[str] = (CALL_ID,)) -> Turn:
    """Return a turn that calls these tools, the last of them with the text ANSWER."""
    texts = [*"1" * (len(names) - 1), ANSWER]
    calls = [
        {"id": call_id, "type": "function", "function": {"name": name, "arguments": {"text": text}}}
        for name, call_id, text in zip(names, ids, texts, strict=False)
    ]
    return {"role": "assistant", "content": "", "tool_calls": calls}


def ends_of_turn(data: DataConfig, model: str | Path, tokenizer: Any) -> set[int]:
    """Return the tokens that end the policy's turns: where transformers stops, the tokenizer's and the template's."""
    ends = {tokenizer.eos_token_id, *closing_tokens(data, tokenizer), *stop_tokens(generation_settings(model))}
    return ends - {None}


def messages_behind(
    data: DataConfig,
    tokenizer: Any,
    messages: Sequence[Turn],
    called: str | Sequence[str] = "tool",
) -> list[int]:
    """Return the tokens that the template writes behind an assistant's turn. Raises Unwritable, naming the role.

    They are the end of that turn, these messages, and the opening of the next turn.
    `called` names the tool behind each result.
    """
    ids = chain([CALL_ID], (f"{CALL_ID[:5]}{number:04}" for number in count(1)))
    messages = [{"tool_call_id": next(ids)} | turn if turn["role"] == "tool" else turn for turn in messages]
    called = [called] if isinstance(called, str) else called
    try:
        return _encoded(tokenizer, _behind(data, tokenizer, messages, called))
    except Unwritable:
        render(data, tokenizer, [QUESTION])  # the template may be missing or broken
        for length in range(1, len(messages)):  # name the first message at fault
            _behind(data, tokenizer, messages[:length], called)
        raise


def _behind(data: DataConfig, tokenizer: Any, messages: Sequence[Turn], called: Sequence[str]) -> str:
    """Render messages behind a stand-in for the policy's turn: an answer, or tool calls if the template needs them."""
    marked, marks = with_marks(messages)
    role, fault = messages[-1]["role"], ""
    ids = [result["tool_call_id"] for result in takewhile(lambda turn: turn["role"] == "tool", messages)]
    names = [*called, *["tool"] * len(ids)][: len(ids)]
    stand_ins = [{"role": "assistant", "content": ANSWER}]
    stand_ins += [_calling(*names, ids=ids)] if len(ids) > 1 else []  # Gemma 4 looks each result's name up by its id
    stand_ins += [_calling(names[0], ids=ids)] if ids else []  # other templates write only one call
    for turn in stand_ins:
        try:
            probed, text = (
                render_unchecked(data, tokenizer, [QUESTION, turn, *turns], True).partition(ANSWER)[2]
                for turns in (marked, messages)
            )
        except Exception as error:  # as in `render`
            fault = fault or first_line(error)[:300]
            continue
        if all(mark in probed for mark in marks):
            return text.removeprefix(_rest_of_call(data, tokenizer, turn) if "tool_calls" in turn else "")
    does = f"fails on a message of role {role} ({fault})" if fault else f"drops a message of role {role}"
    fix = "join it with the message before" if role == "user" else "send its text as role user"
    raise Unwritable(f"this model's chat template {does} after the policy's turn; {fix}")


def _rest_of_call(data: DataConfig, tokenizer: Any, turn: Turn) -> str:
    """Return what a template writes between a call's last argument and the end of the turn."""
    rest = try_render(data, tokenizer, [QUESTION, turn], False).partition(ANSWER)[2].rstrip()
    if not rest or not _around_answer(data, tokenizer, [QUESTION])[1]:
        return rest
    return rest.removesuffix(tokenizer.convert_ids_to_tokens(_encoded(tokenizer, rest)[-1]))


def _encoded(tokenizer: Any, text: str) -> list[int]:
    return list(tokenizer(text, add_special_tokens=False)["input_ids"])


def check_opens_turn(data: DataConfig, tokenizer: Any, chat: Sequence[Turn], where: str) -> None:
    """Raises UserError if a template ignores add_generation_prompt, unless an answer would begin right there anyway."""
    asked = render(data, tokenizer, chat, where)
    before, _ = _around_answer(data, tokenizer, chat)
    if (
        asked == render(data, tokenizer, chat, where, add_generation_prompt=False)
        and before
        and before.strip() != asked.strip()
    ):
        raise UserError(
            f"{where}: this model's chat template ignores add_generation_prompt: {before.removeprefix(asked)!r} is "
            "missing before a response; add it to the template, or use data.chat_template=false"
        )


def special_ids(tokenizer: Any) -> set[int]:
    added = {i for i, token in tokenizer.added_tokens_decoder.items() if token.special}
    return {*tokenizer.all_special_ids, *added}


def _around_answer(data: DataConfig, tokenizer: Any, chat: Sequence[Turn]) -> tuple[str, str]:
    """Return what the template writes before and behind an assistant's answer to a chat."""
    whole = render(data, tokenizer, [*chat, {"role": "assistant", "content": ANSWER}], add_generation_prompt=False)
    before, _, behind = whole.rpartition(ANSWER)
    return before, behind if before else ""


def _openings(text: str) -> str:
    found = OPENINGS.search(text)
    return found[0] if found else ""
