"""Tell whether a model or a data section needs the chat template, and whether a text already has its form."""

import re
from typing import Any

from megarl.config import DataConfig
from megarl.data.chat.templates import ANSWER, QUESTION, try_render
from megarl.models.storage.generation import generation_settings, stop_tokens
from megarl.models.storage.hub import pinned_name

ROLE_CHARACTERS = 64  # before a message, which hold its role; earlier text may be a default system message
_BASE_NAME = re.compile(r"-Base(@\w+)?/?\Z")  # DeepSeek's templates end a turn with the token that ends a document


def needs_template(data: DataConfig) -> bool:
    return bool(data.images or data.chat_template_kwargs)


def is_instruct(data: DataConfig, folder: str, tokenizer: Any) -> bool:
    """Return whether the model stops where its chat template ends a turn.

    A base model may have a template too, but stops only at the end of a document.
    """
    if not tokenizer.chat_template or _BASE_NAME.search(pinned_name(folder)):
        return False
    rendered = try_render(data, tokenizer, [QUESTION, {"role": "assistant", "content": ANSWER}], generation=False)
    stop_ids = {tokenizer.eos_token_id, *stop_tokens(generation_settings(folder))}
    return any(tokenizer.decode([token]) in rendered.rpartition(ANSWER)[2] for token in stop_ids)


def turn_markers(data: DataConfig, tokenizer: Any) -> set[str]:
    """Return what frames a user's message. Plain text may well mention the tokens of a response, such as <think>."""
    rendered = try_render(data, tokenizer, [{"role": "user", "content": ANSWER}], generation=False)
    before, _, after = rendered.rpartition(ANSWER)
    added = {str(token) for token in tokenizer.added_tokens_decoder.values()} - {tokenizer.bos_token}
    markers = {token for token in added if token.strip() and token in before[-ROLE_CHARACTERS:]}
    return (markers | {after.strip()}) - {""}
