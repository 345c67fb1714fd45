"""Rewrite a demonstration's messages so that the chat template writes reasoning and tool results in its own way."""

import json
from collections.abc import Sequence
from itertools import takewhile
from typing import Any

from megarl.config import DataConfig
from megarl.data.chat.conversations import Turn
from megarl.data.chat.templates import ANSWER, calls_of, chat_of, reasoning_of, try_render
from megarl.data.chat.turn_frame import CALL_ID, probe_call
from megarl.rewards.reasoning import with_think_tags

_THOUGHT = "5megarl1"  # placeholder for reasoning
_SWITCHES = ("enable_thinking", "thinking")  # the variables with which templates turn thinking on


class Notation:
    """What a chat template makes of reasoning and call ids. `switch`: its variable that turns thinking on, if any."""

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
        self._writes_ids = CALL_ID in probe_call(data, tokenizer)
        self.switch = next((name for name in _SWITCHES if prompt(**{name: True}) != prompt(**{name: False})), None)
        self.is_thinking_off = self.switch is not None and prompt() != prompt(**{self.switch: True})

    def rewritten(self, chat: Sequence[Turn]) -> list[Turn]:
        """Return the messages with reasoning in its field, and each tool result as a message that names its call."""
        messages = [message for turn in chat for message in _without_results(self._with_reasoning_field(turn))]
        return messages if self._writes_ids else _with_call_ids(messages)  # the model must not learn made-up ids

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


def _without_results(turn: Turn) -> list[Turn]:
    """Split a message that holds `tool_responses`, as Gemma's may, into its calls, their results and its text."""
    if not (responses := turn.get("tool_responses")):
        return [turn]
    rest = {key: value for key, value in turn.items() if key != "tool_responses"}
    messages = [rest | {"content": ""}] if calls_of(turn) else []
    for response in responses if isinstance(responses, list) else [responses]:
        named = response if isinstance(response, dict) and "response" in response else {"response": response}
        result = named["response"]
        text = result if isinstance(result, str) else json.dumps(result, ensure_ascii=False, default=str)
        messages.append({"role": "tool", "content": text} | ({"name": named["name"]} if "name" in named else {}))
    if turn["content"].strip():
        text_alone: Turn = {key: turn[key] for key in ("role", "content", "weight") if key in turn}
        messages.append(text_alone if calls_of(turn) else rest)
    return messages


def _with_call_ids(chat: Sequence[Turn]) -> list[Turn]:
    """Give calls and results ids where theirs don't pair them: by the tool's name, else in order."""
    chat = list(chat)
    for place, turn in enumerate(chat):
        if not (calls := calls_of(turn)):
            continue
        results = [*takewhile(lambda message: message["role"] == "tool", chat[place + 1 :])]
        ids = [call.get("id") for call in calls]
        if all(ids.count(result.get("tool_call_id")) == 1 for result in results):
            continue
        calls = [call | {"id": f"call{number:05}"} for number, call in enumerate(calls)]
        chat[place], unanswered = turn | {"tool_calls": calls}, [*calls]
        for result_place, result in enumerate(results[: len(calls)], place + 1):
            named = (call for call in unanswered if call["function"].get("name") == result.get("name"))
            unanswered.remove(answered := next(named, unanswered[0]))
            chat[result_place] = result | {"tool_call_id": answered["id"]}
    return chat
