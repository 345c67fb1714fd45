"""Prompts that end with the start of the assistant's turn, which the policy continues."""

from typing import Any

from megarl.config import DataConfig
from megarl.data.chat.templates import ANSWER, QUESTION, try_render
from megarl.data.chat.turn_frame import frame
from megarl.rewards.reasoning import ENDS, OPENINGS, TAG


class Prefiller:
    """Appends a prefill where the chat template would write the content of an assistant's message."""

    def __init__(self, data: DataConfig, tokenizer: Any) -> None:
        self._opened = frame(data, tokenizer).opened  # what a prompt has already written of the turn
        self._header = ""  # what stands between a turn's start and an answer, such as gpt-oss's channel
        self._has_template = data.chat_template
        if self._has_template:
            start = try_render(data, tokenizer, [QUESTION], True).removesuffix(self._opened)
            answered = try_render(data, tokenizer, [QUESTION, {"role": "assistant", "content": ANSWER}], False)
            before = answered.rpartition(ANSWER)[0]
            self._header = before.removeprefix(start) if before.startswith(start) else ""

    def continued(self, prompt: str, prefill: str) -> str:
        """Return a rendered prompt that ends with the prefill. No tag is written twice."""
        if not self._has_template:
            return f"{prompt}\n{prefill}"
        if not prompt.endswith(self._opened):  # as after a tool result, in some templates
            return prompt + prefill
        return prompt.removesuffix(self._opened) + self._before(prefill) + prefill

    def _before(self, prefill: str) -> str:
        if any(tag in prefill and tag in self._opened for tag in OPENINGS):
            return ""
        is_thinking_off = any(tag in self._opened for tag in ENDS)
        has_own_markup = TAG.search(prefill) or prefill.startswith("<|")
        return self._opened if is_thinking_off or has_own_markup else self._header
