"""Serve an episode's policy through OpenAI's and Anthropic's APIs, for agents that are written against them.

The worker's interpreter may lack vLLM, so the trainer's parser process reads the requests and writes the replies.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import sys
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

from megarl.environments.causes import SharedClient, trial_chats
from megarl.environments.continuations import ByMessages, ByText
from megarl.environments.episode import Episode, checked_tools, converted, served_turn
from megarl.environments.messages import Api, BadRequest, ChatRequest, ReadRequest, Reply, Said, WriteReply
from megarl.environments.request_images import RequestImages
from megarl.environments.stored_conversations import StoredConversations

Json = dict[str, Any]

MODEL = {"id": "policy", "object": "model", "created": 0, "owned_by": "megarl"}
# Anthropic's clients add /v1 to the base URL themselves.
ROUTES: dict[str, Api] = {"chat/completions": "chat", "responses": "responses"}
ROUTES |= {"messages": "messages", "v1/messages": "messages"}
RETRIED = "x-stainless-retry-count"  # header in which OpenAI's and Anthropic's clients count their attempts
READ_TIMEOUT = "x-stainless-read-timeout"  # and that in which they tell it, in seconds
HTTPX_SECONDS = 5.0  # httpx's default read timeout
PROCESSING = b"HTTP/1.1 102 Processing\r\n\r\n"
MAX_BYTES = 2**30  # of a conversation
TOO_LONG = "maximum context length exceeded: rollout.max_response_tokens or environment.max_tokens is used up"
LIMIT_CODE = "context_length_exceeded"  # as in OpenAI's API
END_SECONDS = 0.1  # patience with requests in progress when the episode ends: their tokens may never come
_unasked = Counter[str]()  # the problems of the open endpoints that have had no request


@asynccontextmanager
async def chat_endpoint(episode: Episode) -> AsyncIterator[str]:
    """Serve the policy on this machine until the block ends, and yield the base URL.

    The policy reads each request as `vllm serve` renders it. One that repeats an earlier request and its answer
    continues their tokens; any other starts a branch of the episode. Penalties and other changes to the sampling
    distribution are refused; a request's temperature, top_p, top_k and seed are ignored.
    """
    from aiohttp import web  # comes with vLLM

    async def models(request: Any) -> Any:
        return web.json_response(MODEL if request.match_info else {"object": "list", "data": [MODEL]})

    async def unknown(request: Any) -> Any:
        route = f"{request.method} /{request.match_info['route']}"
        return _error(
            f"{route} is not served; use POST /chat/completions, /responses or /messages, or GET /models", 404
        )

    app, chat = web.Application(client_max_size=MAX_BYTES), _Chat(episode)
    path = f"/{secrets.token_urlsafe()}/v1"  # which no other user of the machine knows
    for route, api in ROUTES.items():
        app.router.add_post(f"{path}/{route}", partial(chat.answer, api))
        if api == "messages":
            app.router.add_post(f"{path}/{route}/count_tokens", chat.count_tokens)
    app.router.add_get(f"{path}/models", models)
    app.router.add_get(f"{path}/models/{{name:.+}}", models)
    app.router.add_route("*", f"{path}/{{route:.*}}", unknown)
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=END_SECONDS)
    await runner.setup()
    try:
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        yield f"http://127.0.0.1:{runner.addresses[0][1]}{path}"
    finally:
        chat.close()
        await runner.cleanup()
        if chat.is_shared and not isinstance(sys.exc_info()[1], asyncio.CancelledError):
            raise SharedClient("the endpoint got another episode's request; create the client inside each episode")


class _Chat:
    def __init__(self, episode: Episode) -> None:
        self._episode = episode
        self._is_first = True  # only the first request can become the episode's own conversation
        self._by_text, self._by_messages = ByText(episode), ByMessages(episode)
        self._requests: dict[int, asyncio.Task[Reply | BadRequest]] = {}  # by the hash of their bodies, for retries
        self._tasks: list[asyncio.Task[Reply | BadRequest]] = []
        self._stored = StoredConversations()
        self._last_turn: tuple[Json, list[Json]] | None = None  # the policy's message, and the tools that it had
        self.is_shared = False  # its turns are partly another episode's, so they must not be trained under its score
        self._is_unasked = True
        _unasked[episode.problem] += 1

    async def answer(self, api: Api, request: Any) -> Any:
        from aiohttp import web

        self._note_asked()
        body = await request.read()
        if request.headers.get(RETRIED, "0") == "0" or hash(body) not in self._requests:
            self._tasks.append(asyncio.create_task(self._reply(api, body)))
            self._requests[hash(body)] = self._tasks[-1]
        if isinstance(reply := await _kept_alive(request, self._requests[hash(body)]), BadRequest):
            return _error(reply.reason, 400, reply.code)
        return web.Response(
            text=reply.body, content_type="text/event-stream" if reply.is_stream else "application/json"
        )

    async def count_tokens(self, request: Any) -> Any:
        from aiohttp import web

        try:
            asked = RequestImages("messages", self._episode.takes_images).taken_from(await request.json())
            body = json.dumps(asked | {"max_tokens": 1}).encode()
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            return _error(f"invalid request: {type(error).__name__}: {error}", 400)
        question = ReadRequest("messages", body, has_tools=bool(asked.get("tools")), counts_tokens=True)
        tokens = await converted(self._episode, question)
        if isinstance(tokens, BadRequest):
            return _error(tokens.reason, 400, tokens.code)
        return web.json_response({"input_tokens": tokens})

    def _note_asked(self) -> None:
        if self._is_unasked and (others := _unasked.pop(self._episode.problem) - 1):
            _unasked[self._episode.problem] = others
        self._is_unasked = False

    def close(self) -> None:
        self._note_asked()
        for task in self._tasks:
            task.cancel()

    async def _reply(self, api: Api, body: bytes) -> Reply | BadRequest:
        try:
            asked = self._stored.completed(api, json.loads(body))
            self._episode.said.is_refused_for_turn = False
            if isinstance(request := await self._read(api, asked), BadRequest):
                self._episode.said.is_refused_for_turn = await self._has_unreadable_turn()
                return request
            problem, expected = map(_first_question, (request.messages, self._episode.conversation))
            self.is_shared |= problem in _unasked and problem not in (self._episode.problem, expected)
            history = self._by_messages if request.text is None else self._by_text
            branch, start = history.branch_for(request, self._is_first)
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            return BadRequest(f"invalid request: {type(error).__name__}: {error}")
        branch.claim()
        self._is_first = False
        turns = await asyncio.gather(*(served_turn(branch, request) for _ in range(request.choices)))
        if not (written := sum(said.written for said in turns)):
            return BadRequest(TOO_LONG, LIMIT_CODE)
        choices: list[dict[str, Any]] = [_choice(request, said) | {"index": index} for index, said in enumerate(turns)]
        for said, choice in zip(turns, choices, strict=True):
            if said.written:
                history.note(request, branch, start, said, choice["message"])
                self._last_turn = choice["message"], request.tools
            for _ in range(said.bad_calls):
                branch.count_tool_error()
        question = WriteReply(api, request.format.request, choices, turns[0].read, written)
        reply: Reply | BadRequest = await converted(branch, question)
        if isinstance(reply, Reply):
            self._stored.keep(api, asked, reply)
        else:  # the API has no form for what the policy has written
            self._episode.said.is_refused_for_turn = True
        return reply

    async def _has_unreadable_turn(self) -> bool:
        if self._last_turn is None:
            return False
        message, tools = self._last_turn
        requests = [await self._read("chat", {"messages": chat, "tools": tools}) for chat in trial_chats(message)]
        return [isinstance(request, BadRequest) for request in requests] == [True, False]

    async def _read(self, api: Api, asked: Json) -> ChatRequest | BadRequest:
        images = RequestImages(api, self._episode.takes_images)
        body = json.dumps(images.taken_from(asked), ensure_ascii=False).encode()
        request: ChatRequest | BadRequest = await converted(
            self._episode, ReadRequest(api, body, bool(asked.get("tools")))
        )
        if isinstance(request, BadRequest):
            return request
        if request.text is None and api == "chat":
            request = replace(request, tools=checked_tools(asked.get("tools") or ()))
        return replace(request, messages=[*map(images.restored, request.messages)])


async def _kept_alive(request: Any, reply: asyncio.Task[Reply | BadRequest]) -> Reply | BadRequest:
    """Wait for a reply, which outlives the request. Interim responses restart the client's read timeout, which would
    otherwise mask the episodes whose turns are long or wait for the KV cache. Only clients that are known to skip
    them get any: `http.client` would take one for the answer."""
    timeout = HTTPX_SECONDS if request.headers.get("user-agent", "").startswith("python-httpx") else 0.0
    with suppress(KeyError, ValueError):
        timeout = float(request.headers[READ_TIMEOUT])
    while timeout > 0 and request.transport and not reply.done():
        await asyncio.wait([reply], timeout=timeout / 4)
        if request.transport and not reply.done():
            request.transport.write(PROCESSING)
    return await asyncio.shield(reply)


def _first_question(messages: Sequence[Json]) -> str:
    return next((str(message.get("content")) for message in messages if message["role"] == "user"), "")


def _choice(request: ChatRequest, said: Said) -> Json:
    message, reason = {"role": "assistant", "content": ""} | said.message, said.finish_reason
    if "tool_calls" in message:
        reason = "tool_calls" if reason == "stop" else reason
        message["tool_calls"] = message["tool_calls"][: None if request.parallel_calls else 1]
    stop = next(filter(said.text.endswith, request.stop), None)
    return {"message": message, "finish_reason": reason, "stop_reason": stop}


def _error(message: str, status: int, code: str | None = None) -> Any:
    """Both OpenAI's and Anthropic's clients read this form."""
    from aiohttp import web

    error = {"message": message, "type": "invalid_request_error", "code": code}
    return web.json_response({"type": "error", "error": error}, status=status)
