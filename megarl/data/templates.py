"""Put problems into prompt templates, with a fixed clock, and find what a prompt already writes of the response."""

from __future__ import annotations

import re
from collections.abc import Container, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

from megarl.config import DataConfig
from megarl.data.columns import Turn
from megarl.models.generation import generation_settings, stop_tokens
from megarl.types import UserError

CLOCK = datetime(2024, 7, 26)  # the date that chat templates write: Llama 3's own default without a clock
ANSWER = "4megarl2"  # placeholder for an assistant's answer
# Tags and boxes at the end of a prompt that a response is to fill. Tags that name the speaker don't count.
OPENINGS = re.compile(r"(?:(?:<(?!(?:assistant|model|bot|ai|gpt|s|bos)>)[A-Za-z]\w*>|\\f?box(?:ed)?\{)\s*)+\Z")


class Unwritable(UserError):
    """A chat template can't or won't render these messages."""


class Frame(NamedTuple):
    """What a prompt has already written of the response, and what ends the assistant's turn after it."""

    opened: str
    closing: str


def chat_of(data: DataConfig, text: str, turns: Sequence[Turn] = ()) -> list[Turn]:
    """Return the conversation that the model is to continue: the row's own `turns`, or the problem's `text`."""
    *before, last = turns or ({"role": "user", "content": text},)
    has_own = any(turn["role"] == "system" for turn in before)
    system = [{"role": "system", "content": data.system_prompt}] if data.system_prompt and not has_own else []
    return [*system, *before, last | {"content": fill(data, last["content"])}]


def fill(data: DataConfig, text: str) -> str:
    return data.prompt_template.replace("{problem}", text)


def render(
    data: DataConfig, tokenizer: Any, chat: Sequence[Turn], where: str = "", add_generation_prompt: bool = True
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
        return _rendered(data, tokenizer, chat, add_generation_prompt)
    except Exception as error:  # a template is a program: it raises jinja's errors, Python's and its own
        reason = (str(error).splitlines() or [type(error).__name__])[0]
        fix = "use data.chat_template=false, or mend the template"
        if chat[0]["role"] == "system" and _can_render(data, tokenizer, chat[1:]):
            fix = "put the system message (data.system_prompt) into data.prompt_template"
        at = f"{where}: " if where else ""
        raise Unwritable(f"{at}this model's chat template fails: {reason}; {fix}") from None


def render_all(data: DataConfig, tokenizer: Any, chats: Sequence[list[Turn]], places: Sequence[str]) -> list[str]:
    """Render several chats at once, faster than `render` does one by one."""
    try:
        return _rendered(data, tokenizer, chats, True)
    except Exception:  # any type, as in `render`, which then says what is wrong and where
        return [render(data, tokenizer, chat, where) for chat, where in zip(chats, places, strict=True)]


def _rendered(data: DataConfig, tokenizer: Any, chat: Sequence[Any], add_generation_prompt: bool) -> Any:
    """Return the text of a chat, or the texts of a list of chats."""
    return tokenizer.apply_chat_template(
        list(chat),
        add_generation_prompt=add_generation_prompt,
        tokenize=False,
        strftime_now=CLOCK.strftime,
        **data.chat_template_kwargs,
    )


def _can_render(data: DataConfig, tokenizer: Any, chat: Sequence[Turn]) -> bool:
    try:
        return bool(_rendered(data, tokenizer, chat, True))
    except Exception:  # as in `render`
        return False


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
    """Return the special tokens with which the chat template ends an assistant's turn."""
    closing = frame(data, tokenizer).closing
    return special_ids(tokenizer) & {*tokenizer(closing, add_special_tokens=False)["input_ids"]} if closing else set()


def ends_of_turn(data: DataConfig, model: str | Path, tokenizer: Any) -> set[int]:
    """Return the tokens that end the policy's turns: where transformers stops, the tokenizer's and the template's."""
    ends = {tokenizer.eos_token_id, *closing_tokens(data, tokenizer), *stop_tokens(generation_settings(model))}
    return ends - {None}


def messages_behind(
    data: DataConfig, tokenizer: Any, messages: Sequence[Turn], last: int | None = None, ends: Container[int] = ()
) -> list[int]:
    """Return the tokens that the template writes behind an assistant's answer.

    They are the end of that turn, these messages, and the opening of the next answer. The end of the turn is left out
    if the answer's `last` token already is that end, or another one of the `ends`.
    """
    answered = [{"role": "user", "content": "1"}, {"role": "assistant", "content": ANSWER}]
    behind = render(data, tokenizer, [*answered, *messages]).partition(ANSWER)[2]
    token_ids = list(tokenizer(behind, add_special_tokens=False)["input_ids"])
    has_ended = token_ids[:1] == [last] or last in ends and _around_answer(data, tokenizer, answered[:1])[1]
    return token_ids[1:] if has_ended else token_ids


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
