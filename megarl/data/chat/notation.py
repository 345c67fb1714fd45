"""Rewrite a demonstration's messages so that the chat template writes reasoning and tool results in its own way."""

from collections.abc import Sequence
from typing import Any

from megarl.config import DataConfig
from megarl.data.chat.conversations import Turn
from megarl.data.chat.templates import ANSWER, chat_of, reasoning_of, try_render
from megarl.data.chat.tool_results import in_call_order
from megarl.rewards.reasoning import with_think_tags

_THOUGHT = "5megarl1"  # placeholder for reasoning
_SWITCHES = ("enable_thinking", "thinking")  # the variables with which templates turn thinking on


class Notation:
    """What a chat template makes of reasoning. `switch`: its variable that turns thinking on, if any."""

    def __init__(self, data: DataConfig, tokenizer: Any) -> None:
        chat = chat_of(data, "1")

        def answered(**turn: str) -> str:
            return "".join(try_render(data, tokenizer, [*chat, {"role": "assistant", **turn}], False).split())

        def prompt(**variables: bool) -> str:
            switched = data.model_copy(update={"chat_template_kwargs": data.chat_template_kwargs | variables})
            return try_render(switched, tokenizer, chat, True)

        from_field = answered(content=ANSWER, reasoning_content=_THOUGHT)
        self._has_field = _THOUGHT in from_field
        self._reads_think_tags = from_field == answered(content=f"<think>{_THOUGHT}</think>{ANSWER}")
        self.has_channel = "<channel|>" in str(tokenizer.chat_template)  # Gemma 4's, in place of think tags
        self.switch = next((name for name in _SWITCHES if prompt(**{name: True}) != prompt(**{name: False})), None)
        self.is_thinking_off = self.switch is not None and prompt() != prompt(**{self.switch: True})

    def rewritten(self, chat: Sequence[Turn]) -> list[Turn]:
        """Return the messages with reasoning in its field, and each tool result as a message at its call's place."""
        return in_call_order([*map(self._with_reasoning_field, chat)])

    def _with_reasoning_field(self, turn: Turn) -> Turn:
        content = turn["content"]
        is_native = self._reads_think_tags and content.startswith("<think>\n")
        if turn["role"] != "assistant" or not self._has_field or is_native:
            return turn
        thought, end, answer = with_think_tags(content).partition("</think>")
        thought = thought.strip().removeprefix("<think>").strip()
        if not end or "<think>" in thought:  # then the text only mentions the tags
            return turn
        thoughts = dict.fromkeys(filter(None, (reasoning_of(turn).strip(), thought)))
        return turn | {"content": answer.lstrip(), "reasoning_content": "\n\n".join(thoughts)}
