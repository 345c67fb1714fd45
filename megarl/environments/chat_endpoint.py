"""Serve an episode's policy through OpenAI's chat completions API, for agents that are written against it."""

from __future__ import annotations

import asyncio
import json
import secrets
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import zip_longest
from typing import Any

from megarl.environments.episode import Episode, checked_tools
from megarl.environments.messages import Turn

Json = dict[str, Any]

MODEL = {"id": "policy", "object": "model", "created": 0, "owned_by": "megarl"}
READ = {"messages", "model", "stop", "max_tokens", "max_completion_tokens", "tools", "parallel_tool_calls", "stream"}
OF_THE_RUN = {"temperature", "top_p", "top_k", "min_p", "seed"}  # ignored: the run decides how tokens are sampled
IGNORED = {"user", "metadata", "store", "service_tier", "safety_identifier", "stream_options", "request_id", "priority"}
IGNORED |= {"prompt_cache_key", "prompt_cache_retention", "cache_salt"}
# The values that change nothing. For every other parameter, those are the empty ones: null, false, 0, [], {}.
NEUTRAL: dict[str, tuple[Any, ...]] = {
    "n": (1,),
    "best_of": (1,),
    "repetition_penalty": (1,),
    "length_penalty": (1,),
    "tool_choice": ("auto", "none"),
    "function_call": ("auto", "none"),
    "response_format": ({"type": "text"}, {}),
    "modalities": (["text"], []),
    "verbosity": ("medium",),
    "add_generation_prompt": (True,),
    "include_reasoning": (True,),
    "skip_special_tokens": (True, False),
    "spaces_between_special_tokens": (True, False),
}
RETRIED = "x-stainless-retry-count"  # header in which OpenAI's clients count their attempts
MAX_BYTES = 2**30  # of a conversation
END_SECONDS = 0.1  # patience with requests in progress when the episode ends: their tokens may never come


@asynccontextmanager
async def chat_endpoint(episode: Episode) -> AsyncIterator[str]:
    """Serve the policy on this machine until the block ends, and yield the base URL.

    An episode is one conversation. The first request's messages and tools are its prompt; every later request repeats
    the one before, followed by the policy's answer and new messages. Other requests are refused, as are parameters that
    would change the sampling distribution. A request's temperature, top_p, top_k and seed are ignored.
    """
    from aiohttp import web  # comes with vLLM

    async def models(request: Any) -> Any:
        return web.json_response(MODEL if request.match_info else {"object": "list", "data": [MODEL]})

    async def unknown(request: Any) -> Any:
        route = f"{request.method} /{request.match_info['route']}"
        return _error(f"{route} is not served; use POST /chat/completions or GET /models", 404)

    app = web.Application(client_max_size=MAX_BYTES)
    path = f"/{secrets.token_urlsafe()}/v1"  # which no other user of the machine knows
    app.router.add_post(f"{path}/chat/completions", _Chat(episode).answer)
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
        await runner.cleanup()


class _Refused(Exception):
    """A request that gets status 400, with this message."""


class _Chat:
    def __init__(self, episode: Episode) -> None:
        self._episode = episode
        self._known: list[Turn] = []  # the conversation up to the last answer, as `_compared` gives it
        self._answers: list[Json] = []
        self._busy = asyncio.Lock()

    async def answer(self, request: Any) -> Any:
        from aiohttp import web

        async with self._busy:
            try:
                asked = await request.json()
                messages = [_message(message) for message in asked["messages"]]
                compared = _compared(messages)
                is_retry = self._answers and request.headers.get(RETRIED, "0") != "0" and compared == self._known[:-1]
                if not is_retry:
                    self._check_parameters(asked)
                    self._take(messages, compared, checked_tools(asked.get("tools") or ()))
            except _Refused as reason:
                return _error(str(reason), 400)
            except (ValueError, TypeError, KeyError, AttributeError) as error:
                return _error(f"invalid chat completion request: {type(error).__name__}: {error}", 400)
            if not is_retry:
                await self._generate(asked, compared)
            if not asked.get("stream"):
                return web.json_response(self._answers[-1])
            events = [*map(json.dumps, _chunks(self._answers[-1], asked.get("stream_options"))), "[DONE]"]
            return web.Response(
                text="".join(f"data: {event}\n\n" for event in events), content_type="text/event-stream"
            )

    def _check_parameters(self, asked: Json) -> None:
        kwargs = self._episode.template_kwargs
        for name, value in asked.items():
            if value is None or name in READ | OF_THE_RUN | IGNORED:
                continue
            if name in ("chat_template_kwargs", "reasoning_effort"):
                wanted = value if name == "chat_template_kwargs" else {name: value}
                if not wanted.items() <= kwargs.items():
                    raise _Refused(f"{name}={value!r} differs from the run's; set it in data.chat_template_kwargs")
            elif value not in NEUTRAL[name] if name in NEUTRAL else value:
                raise _Refused(f"{name}={value!r:.100} is not supported for a policy in training; leave it out")
        for name in ("max_tokens", "max_completion_tokens"):
            if (limit := asked.get(name)) is not None and not (isinstance(limit, int) and limit > 0):
                raise _Refused(f"{name}={limit!r} must be a positive integer")
        stops = asked.get("stop") or ()
        if not all(isinstance(stop, str) and stop.encode() for stop in ([stops] if isinstance(stops, str) else stops)):
            raise _Refused(f"stop={stops!r} must be a string or a list of strings, none empty")

    def _take(self, messages: list[Turn], compared: list[Turn], tools: list[Json]) -> None:
        """Add what is new in a request to the episode."""
        episode, count = self._episode, len(self._known)
        if not self._answers:
            if compared != _compared(episode.conversation) or tools and tools != list(episode.tools):
                episode.begin(messages, tools or None)
            return
        if compared == self._known[: len(compared)]:
            raise _Refused("the policy has already answered this; an episode is one conversation, which can only grow")
        for i, (known, given) in enumerate(zip_longest(self._known, compared[:count])):
            if known != given:
                raise _Refused(f"messages[{i}] is {_short(given)}, but the episode's conversation has {_short(known)}")
        if any(message["role"] == "assistant" for message in messages[count:]):
            raise _Refused("messages has an assistant message that the policy didn't generate")
        if tools and tools != list(episode.tools):
            raise _Refused(
                "tools differ from the first request's, which are in the prompt; send all of them from the start"
            )
        episode.reply(messages[count:])

    async def _generate(self, asked: Json, compared: list[Turn]) -> None:
        limit = asked.get("max_completion_tokens") or asked.get("max_tokens")
        may_call = asked.get("tools") and asked.get("tool_choice") != "none"
        said = await self._episode.turn(asked.get("stop") or (), limit, "tools" if may_call else "reasoning")
        message, reason = dict(said.message), said.finish_reason
        if "reasoning_content" in message:  # clients read one name or the other
            message["reasoning"] = message["reasoning_content"]
        if "tool_calls" in message:
            reason = "tool_calls" if reason == "stop" else reason
            if asked.get("parallel_tool_calls") is False:
                message["tool_calls"] = message["tool_calls"][:1]
        self._known = [*compared, *_compared([_message(message)])]
        usage = {"prompt_tokens": said.read, "completion_tokens": said.written}
        self._answers.append(
            {
                "id": f"chatcmpl-{len(self._answers)}",
                "object": "chat.completion",
                "created": int(time.time()),
                "model": asked.get("model", MODEL["id"]),
                "choices": [{"index": 0, "message": message, "finish_reason": reason}],
                "usage": usage | {"total_tokens": said.read + said.written},
            }
        )


def _chunks(completion: Json, options: Any) -> Iterator[Json]:
    """Yield a finished completion as the chunks of a stream."""
    (choice,) = completion["choices"]
    head = {key: completion[key] for key in ("id", "created", "model")} | {"object": "chat.completion.chunk"}
    text = {key: value for key, value in choice["message"].items() if key != "tool_calls"}
    calls = [{"tool_calls": [{"index": i, **call}]} for i, call in enumerate(choice["message"].get("tool_calls", ()))]
    for delta in (text, *calls):
        yield head | {"choices": [{"index": 0, "delta": delta, "finish_reason": None}]}
    yield head | {"choices": [{"index": 0, "delta": {}, "finish_reason": choice["finish_reason"]}]}
    if isinstance(options, dict) and options.get("include_usage"):
        yield head | {"choices": [], "usage": completion["usage"]}


def _error(message: str, status: int) -> Any:
    from aiohttp import web

    return web.json_response({"error": {"message": message, "type": "invalid_request_error"}}, status=status)


def _message(message: Json) -> Turn:
    """Return a request's message with its content as one string."""
    content = message.get("content") or ""
    if not isinstance(content, str):
        if odd := [part["type"] for part in content if part.get("type", "text") != "text"]:
            raise _Refused(f"content of type {odd[0]} is not supported; send text")
        content = "".join(part["text"] for part in content)
    return message | {"content": content}


def _compared(messages: Sequence[Turn]) -> list[Turn]:
    """Return what must stay the same when a message is repeated.

    Agents strip white space and reasoning, drop the text beside a tool call, and serialise its arguments anew. None of
    that matters: the policy reads its own tokens.
    """
    found = []
    for message in messages:
        content: Any = message["content"]
        if message["role"] == "assistant":
            content = content.rpartition("</think>")[2]
        calls = [_call(call.get("function", call)) for call in message.get("tool_calls") or ()]
        found.append({"role": message["role"], "content": calls or content.strip()})
    return found


def _call(function: Json) -> str:
    arguments: Any = function.get("arguments") or {}
    with suppress(ValueError, TypeError, RecursionError):
        arguments = json.loads(arguments)
    return f"{function['name']}({json.dumps(arguments, sort_keys=True)})"


def _short(message: Turn | None) -> str:
    return f"{message['role']}: {message['content']!r:.80}" if message else "nothing"
