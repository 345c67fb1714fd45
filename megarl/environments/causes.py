"""Whether an episode's failure can be the policy's mistake, for environment.error_score and timeout_score."""

from __future__ import annotations

from megarl.environments.messages import Turn
from megarl.sample_endings import Ending

QUESTION = {"role": "user", "content": "1"}
CALL = {"id": "123456789", "type": "function", "function": {"name": "a", "arguments": "{}"}}


class SharedClient(Exception):
    """Several episodes have used one episode's endpoint."""


class Masked(Exception):
    """An episode has ended in a way that says nothing about the policy."""

    def __init__(self, ending: Ending, reason: str) -> None:
        super().__init__(reason)
        self.ending = ending


class HungTests(Exception):
    """The tests of an episode have hung on what the policy has left."""


def trial_chats(turn: Turn) -> tuple[list[Turn], list[Turn]]:
    """Return a short conversation with a turn of the policy, and one with a harmless turn in its place.

    If only the first is refused, as by a template that takes one tool call at a time, that is the policy's mistake.
    """

    def around(message: Turn) -> list[Turn]:
        ids = [call.get("id", CALL["id"]) for call in message.get("tool_calls", ())]
        results = [{"role": "tool", "tool_call_id": call_id, "content": "1"} for call_id in ids]
        return [QUESTION, message, *(results or [QUESTION])]

    harmless = {"content": "", "tool_calls": [CALL]} if turn.get("tool_calls") else {"content": "1"}
    return around(turn), around({"role": "assistant", **harmless})
