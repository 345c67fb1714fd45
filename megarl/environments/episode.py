"""An episode as the environment sees it: a problem, and a conversation in which it and the policy take turns."""

from __future__ import annotations

import asyncio
import itertools
import json
from collections.abc import Callable, Sequence
from typing import Any

from megarl.environments.messages import Begin, Generate, Open, Parse, Said, Say, Turn


class Episode:
    """The argument of an environment `async def play(episode)`, which returns the score as a number, or None.

    After None the verifier judges the policy's last turn. Tokens stay with the trainer: the policy learns from its
    tokens as it sampled them. The environment's text is encoded separately, read by the policy, and never learned.
    """

    def __init__(self, begin: Begin, send: Callable[[Any], None]) -> None:
        self.problem, self.answer = begin.problem, begin.answer
        self.source, self.columns = begin.source, begin.columns  # the row's, as rewards get them
        self.conversation = begin.conversation  # messages that the policy is to continue, each with role and content
        self.tools = begin.tools  # that the prompt describes, as JSON schemas: the row's column `tools`
        self.template_kwargs = begin.template_kwargs  # data.chat_template_kwargs
        self._number, self._send = begin.number, send
        self._has_begun = False
        self.said: asyncio.Queue[Said] = asyncio.Queue()
        self._turns = itertools.count()

    def begin(self, messages: Sequence[Turn] | None = None, tools: Sequence[Turn] | None = None) -> None:
        """Replace the prompt's messages, its tools, or both. Call this before anything is generated or said."""
        if self._has_begun:
            raise ValueError("begin() must come before the episode's first turn or message")
        conversation = _messages(self.conversation if messages is None else messages)
        if not conversation or conversation[-1]["role"] == "assistant":
            raise ValueError("a prompt must end with a message that the assistant is to answer")
        self.conversation, self.tools = conversation, checked_tools(self.tools if tools is None else tools)
        self._send(Open(self._number, self.conversation, self.tools))

    async def chat(self, stop: str | Sequence[str] = (), max_tokens: int | None = None) -> Turn:
        """Do as `generate`, but return a message of OpenAI's API, with `tool_calls` if the policy made any."""
        return (await self.turn(stop, max_tokens, parse="tools")).message

    async def generate(self, stop: str | Sequence[str] = (), max_tokens: int | None = None) -> str:
        """Return the policy's next words, until it ends its turn, writes a text in `stop`, or reaches `max_tokens`.

        When rollout.max_response_tokens are used up, the episode is over and this never returns.
        """
        return (await self.turn(stop, max_tokens)).text

    async def turn(
        self, stop: str | Sequence[str] = (), max_tokens: int | None = None, parse: Parse = "nothing"
    ) -> Said:
        """Do as `generate`, but return a `Said`, which also has the reason for the end and, if parsed, a message."""
        stops = tuple(map(_written, (stop,) if isinstance(stop, str) else stop))
        if "" in stops or max_tokens is not None and max_tokens < 1:
            raise ValueError(f"generate(stop={stop!r}, max_tokens={max_tokens}) would end before it begins")
        self._has_begun = True
        self._send(Generate(self._number, turn := next(self._turns), stops, max_tokens, parse))
        while (said := await self.said.get()).turn != turn:  # skip the answers to turns that were given up
            pass
        return said

    def say(self, text: str, role: str | None = None) -> None:
        """Add the environment's text to the conversation.

        With a role, such as user or tool, it is a message of that role, after which the policy has the next turn.
        """
        if role:
            self.reply([{"role": role, "content": text}])
        else:
            self._has_begun = True
            self._send(Say(self._number, _written(text)))

    def reply(self, messages: Sequence[Turn]) -> None:
        """Add these messages to the conversation, after which the policy has the next turn."""
        self._has_begun = True
        self._send(Say(self._number, _messages(messages)))


def checked_tools(tools: Sequence[Turn]) -> list[Turn]:
    """Return tool definitions as plain JSON values. Raises TypeError for what is none."""
    plain = _plain(list(tools))
    for tool in plain:
        function = tool.get("function", tool) if isinstance(tool, dict) else None
        if not isinstance(function, dict) or not isinstance(function.get("name"), str):
            raise TypeError(f"a tool must be the JSON schema of a function with a name, not {tool!r:.60}")
        if not isinstance(function.get("parameters"), dict | None):
            raise TypeError(f"the parameters of the tool {function['name']} must be a JSON schema")
        if not isinstance(function.get("description"), str | None):
            raise TypeError(f"the description of the tool {function['name']} must be a string")
    return plain


def _messages(messages: Sequence[Turn]) -> list[Turn]:
    turns = []
    for message in messages:
        content = message.get("content") or "" if message.get("tool_calls") else message["content"]
        given = {key: value for key, value in message.items() if value is not None}
        turns.append(given | {"role": _written(message["role"]), "content": _written(content)})
    return _plain(turns)


def _plain(value: Any) -> Any:
    """Return a copy with only types that the trainer knows, and only text that can be tokenised."""
    return json.loads(json.dumps(value, ensure_ascii=False).encode())


def _written(text: str) -> str:
    """Return the text as a plain str, whatever its class is.

    Raises TypeError or UnicodeError for what can't be tokens: an error here costs only this episode.
    """
    if not isinstance(text, str):
        raise TypeError(f"an environment says texts, not {text!r:.60}")
    text.encode()
    return "".join([text])
