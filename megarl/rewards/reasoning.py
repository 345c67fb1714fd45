"""Separate a response's reasoning from its answer, in the notations of the supported models."""

from __future__ import annotations

import re

OPENINGS = ("<think>", "<|channel>thought")  # most models', and Gemma 4's
ENDS = ("</think>", "<channel|>")
TAG = re.compile("|".join(map(re.escape, (*OPENINGS, *ENDS))))
_FINAL = "<|channel|>final<|message|>"  # gpt-oss begins its answer with it, also without any reasoning
_THINK_TAGS = {
    "<|channel>thought": "<think>",
    "<channel|>": "</think>",
    "<|channel|>analysis<|message|>": "<think>",
    f"<|end|><|start|>assistant{_FINAL}": "</think>",
    _FINAL: "",
}


def split_reasoning(text: str) -> tuple[str, str]:
    """Return the text up to and with the last tag that ends reasoning, and the text after it."""
    end = max((text.rfind(tag) + len(tag) for tag in (*ENDS, _FINAL) if tag in text), default=0)
    return text[:end], text[end:]


def after_reasoning(text: str) -> str:
    """Return the text after the last tag that ends reasoning; without such a tag, all of it."""
    return split_reasoning(text)[1]


def with_think_tags(text: str) -> str:
    """Return a response in one notation, whatever its model's: `<think>`, `</think>`, white space and the answer."""
    for tag, think_tag in _THINK_TAGS.items():
        text = text.replace(tag, think_tag)
    return re.sub(r"</think>(?=\S)", "</think>\n", text)
