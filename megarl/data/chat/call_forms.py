"""Find out in which form a chat template needs tool calls, and put a conversation's calls into that form."""

import json
from collections.abc import Callable, Sequence
from itertools import product
from typing import Any, NamedTuple

from megarl.data.chat.conversations import Turn, calls_of
from megarl.data.chat.tool_results import with_call_ids

CALL_ID = "a1b2c3d4e"  # Mistral's templates require nine letters or digits
_VALUE = "6megarl4"
_ARGUMENTS = {"text": _VALUE}


class CallForm(NamedTuple):
    text_arguments: bool = False  # DeepSeek's templates concatenate them
    null_content: bool = False  # and some write calls only beside a null
    writes_ids: bool = True  # then ids can't be made up: the model would learn them

    def applied(self, chat: Sequence[Turn]) -> list[Turn]:
        messages = chat if self.writes_ids else with_call_ids(chat)
        return [self._of_turn(turn) if "tool_calls" in turn else turn for turn in messages]

    def _of_turn(self, turn: Turn) -> Turn:
        message = {key: value for key, value in turn.items() if key != "tool_calls"}  # templates test for the key
        calls = calls_of(turn, decodes=not self.text_arguments)
        if not calls:
            return message
        if self.text_arguments:
            calls = [*map(_with_text_arguments, calls)]
        if self.null_content:
            message["content"] = None
        return message | {"tool_calls": calls}


def probed_form(tool_name: str, text_of: Callable[[list[Turn]], str]) -> CallForm:
    """Return the first form in which a template writes a call's arguments, and not as Python prints a mapping.

    `text_of` renders messages behind a question, with this tool, and returns "" if the template fails.
    """
    call = {"id": CALL_ID, "type": "function", "function": {"name": tool_name, "arguments": _ARGUMENTS}}
    turn = {"role": "assistant", "content": "", "tool_calls": [call]}
    for text_arguments, null_content in product((False, True), repeat=2):
        form = CallForm(text_arguments, null_content)
        text = text_of(form.applied([turn]))
        if _VALUE in text and str(_ARGUMENTS) not in text:
            result = {"role": "tool", "tool_call_id": CALL_ID, "content": "1"}  # some write only a result's id
            return form._replace(writes_ids=CALL_ID in text + text_of(form.applied([turn, result])))
    return CallForm()


def _with_text_arguments(call: dict[str, Any]) -> dict[str, Any]:
    arguments = call["function"]["arguments"]
    text = arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False, default=str)
    return call | {"function": call["function"] | {"arguments": text}}
