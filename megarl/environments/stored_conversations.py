"""Conversations that a client leaves with the server: OpenAI's `previous_response_id`, and Anthropic's `thread`.

A request that continues one has only its new messages. vLLM would ignore `thread`, and answer without the history.
"""

from __future__ import annotations

import json
from typing import Any

from megarl.environments.messages import Api, Reply

Json = dict[str, Any]

HISTORY = {"responses": "input", "messages": "messages"}  # each API's key
OF_THREADS = ("system", "tools")  # which only a thread's first request has


class StoredConversations:
    def __init__(self) -> None:
        self._stored: dict[tuple[Api, str], Json] = {}  # a reply's id -> what a request that continues it leaves out
        self._items: dict[int, Json] = {}  # equal ones are kept once, or memory would grow with the square of the turns

    def completed(self, api: Api, asked: Json) -> Json:
        """Return a request with its whole conversation. Raises ValueError."""
        if not (key := HISTORY.get(api)):
            return asked
        items = [{"role": "user", "content": asked[key]}] if isinstance(asked[key], str) else asked[key]
        previous = asked.get("previous_response_id") or (asked.get("thread") or {}).get("previous_message_id")
        if not previous:
            return asked | {key: items}
        if not (stored := self._stored.get((api, previous))):
            raise ValueError(f"the request continues {previous!r}, which is no stored response of this episode")
        return stored | asked | {key: [*stored[key], *items]}

    def keep(self, api: Api, asked: Json, reply: Reply) -> None:
        """Store a completed request and its reply."""
        if api == "responses" or asked.get("thread"):
            kept = {name: asked[name] for name in OF_THREADS if api == "messages" and name in asked}
            for name, output in reply.stored.items():
                items = [self._items.setdefault(hash(json.dumps(item)), item) for item in asked[HISTORY[api]]]
                self._stored[api, name] = kept | {HISTORY[api]: items + output}
