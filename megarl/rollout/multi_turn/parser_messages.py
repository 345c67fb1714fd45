"""Messages between the trainer and a parser process.

The process gets a Setup, and then lists of (question, tool parser, reasoning parser). It answers each list with a list:
Parsed for a ParseTurn, ChatRequest or BadRequest for a ReadRequest, Reply for a WriteReply, or a string that says why
the parsers can't be used.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, NamedTuple

from megarl.environments.messages import Format

HEADER_CHARACTERS = 256  # at the end of a prompt, in which the assistant's turn is opened


@dataclass(frozen=True)
class Setup:
    tokenizer: Any
    template_kwargs: dict[str, Any]
    clock: datetime  # the date that templates write
    renders: bool  # whether vLLM renders the prompts of requests
    is_harmony: bool
    image_token: str  # empty without data.images
    special_tokens: Sequence[str]

    def last_special_token(self, prompt: str) -> int | None:
        """Return where the last special token near a prompt's end begins. No token spans that place."""
        start = max(0, len(prompt) - HEADER_CHARACTERS)
        place = max((prompt.rfind(token, start) for token in self.special_tokens), default=-1)
        return None if place < 0 or self.image_token and self.image_token in prompt[place:] else place


class ParseTurn(NamedTuple):
    text: str
    tools: Sequence[dict[str, Any]]
    format: Format | None = None  # of the request that the turn answers
    cpu_seconds: float = 10.0  # its budget
    as_served: bool = False  # whether the arguments are those that `vllm serve` would give


class Parsed(NamedTuple):
    reasoning: str | None
    content: str | None
    calls: list[tuple[str, ...]]  # name, arguments as JSON text, and the call's id if the policy has written one
    cpu_seconds: float = 0.0
    is_over_budget: bool = False  # then all of the text is content
