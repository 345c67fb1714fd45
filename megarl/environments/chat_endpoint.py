"""Serve an episode's policy through OpenAI's chat completions API, for agents that are written against it."""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import json
import secrets
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any

from megarl.environments.episode import Branch, Episode, OutOfTokens, checked_tools
from megarl.environments.messages import Said, Turn
from megarl.plugins.images import IMAGE_FILES, has_image, marked

Json = dict[str, Any]

MODEL = {"id": "policy", "object": "model", "created": 0, "owned_by": "megarl"}
READ = {"messages", "model", "stop", "max_tokens", "max_completion_tokens", "tools", "parallel_tool_calls", "stream"}
READ |= {"n"}
OF_THE_RUN = {"temperature", "top_p", "top_k", "min_p", "seed"}  # ignored: the run decides how tokens are sampled
IGNORED = {"user", "metadata", "store", "service_tier", "safety_identifier", "stream_options", "request_id", "priority"}
IGNORED |= {"prompt_cache_key", "prompt_cache_retention", "cache_salt"}
# The values that change nothing. For every other parameter, those are the empty ones: null, false, 0, [], {}.
NEUTRAL: dict[str, tuple[Any, ...]] = {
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
MOST_CHOICES = 128  # as in OpenAI's API
MAX_BYTES = 2**30  # of a conversation
TOO_LONG = "maximum context length exceeded: rollout.max_response_tokens or environment.max_tokens is used up"
LIMIT_CODE = "context_length_exceeded"  # as in OpenAI's API
END_SECONDS = 0.1  # patience with requests in progress when the episode ends: their tokens may never come


@asynccontextmanager
async def chat_endpoint(episode: Episode) -> AsyncIterator[str]:
    """Serve the policy on this machine until the block ends, and yield the base URL.

    A request that repeats an earlier one, followed by the policy's answer and new messages, continues its tokens. Any
    other starts a branch of the episode. Parameters that would change the sampling distribution are refused; a
    request's temperature, top_p, top_k and seed are ignored.
    """
    from aiohttp import web  # comes with vLLM

    async def models(request: Any) -> Any:
        return web.json_response(MODEL if request.match_info else {"object": "list", "data": [MODEL]})

    async def unknown(request: Any) -> Any:
        route = f"{request.method} /{request.match_info['route']}"
        return _error(f"{route} is not served; use POST /chat/completions or GET /models", 404)

    app, chat = web.Application(client_max_size=MAX_BYTES), _Chat(episode)
    path = f"/{secrets.token_urlsafe()}/v1"  # which no other user of the machine knows
    app.router.add_post(f"{path}/chat/completions", chat.answer)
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


class _Refused(Exception):
    """A request that gets status 400, with this message."""


class _Chat:
    def __init__(self, episode: Episode) -> None:
        self._episode = episode
        self._is_first = True  # only the first request can become the episode's own conversation
        self._answered: dict[str, tuple[Branch, int]] = {}  # `_key` of a conversation up to an answer -> its turn
        self._requests: dict[int, asyncio.Task[Json | None]] = {}  # by the hash of their bodies, for retries
        self._tasks: list[asyncio.Task[Json | None]] = []
        self._numbers = itertools.count()

    async def answer(self, request: Any) -> Any:
        from aiohttp import web

        try:
            asked, body = await request.json(), hash(await request.read())
            if request.headers.get(RETRIED, "0") == "0" or body not in self._requests:
                if not self._episode.takes_images and any(has_image(one.get("content")) for one in asked["messages"]):
                    raise _Refused("content of type image_url needs data.images=true; set it, or send text")
                messages = [_message(message) for message in asked["messages"]]
                self._check_parameters(asked)
                branch = self._branch_for(messages, checked_tools(asked.get("tools") or ()))
                branch.claim()
                self._is_first = False
                self._tasks.append(asyncio.create_task(self._complete(asked, messages, branch)))
                self._requests[body] = self._tasks[-1]
        except _Refused as reason:
            return _error(str(reason), 400)
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            return _error(f"invalid chat completion request: {type(error).__name__}: {error}", 400)
        if (completion := await asyncio.shield(self._requests[body])) is None:
            return _error(TOO_LONG, 400, LIMIT_CODE)
        if not asked.get("stream"):
            return web.json_response(completion)
        events = [*map(json.dumps, _chunks(completion, asked.get("stream_options"))), "[DONE]"]
        return web.Response(text="".join(f"data: {event}\n\n" for event in events), content_type="text/event-stream")

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()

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
        if (n := asked.get("n")) is not None and not (isinstance(n, int) and 0 < n <= MOST_CHOICES):
            raise _Refused(f"n={n!r} must be an integer from 1 to {MOST_CHOICES}")
        stops = asked.get("stop") or ()
        if not all(isinstance(stop, str) and stop.encode() for stop in ([stops] if isinstance(stops, str) else stops)):
            raise _Refused(f"stop={stops!r} must be a string or a list of strings, none empty")

    def _branch_for(self, messages: list[Turn], tools: list[Json]) -> Branch:
        """Return a conversation of the episode that holds a request's messages, ready for the policy's turn."""
        episode = self._episode
        known = max((i + 1 for i, message in enumerate(messages) if message["role"] == "assistant"), default=0)
        branch, turn = self._answer_of(messages[:known], tools)
        if branch and known < len(messages) and tools in ([], list(branch.tools)):
            branch = branch if branch.last_turn == turn else branch.fork(turn)
            branch.reply(messages[known:])
            return branch
        is_prompt = _key(messages) == _key(episode.conversation)
        if not (self._is_first and episode.awaits_turn):  # an episode may have several endpoints
            return episode.branch(messages, tools or (episode.tools if is_prompt else ()))
        if not is_prompt or tools not in ([], list(episode.tools)):
            if episode.has_begun:
                return episode.branch(messages, tools)
            episode.begin(messages, tools or None)
        return episode

    def _answer_of(self, messages: list[Turn], tools: list[Json]) -> tuple[Branch, int] | tuple[None, None]:
        """Return the turn that these messages end with. Of those that make the same calls, prefer the very same."""
        return self._answered.get(_key(messages, tools)) or self._answered.get(_key(messages)) or (None, None)

    async def _complete(self, asked: Json, messages: list[Turn], branch: Branch) -> Json | None:
        """Return None if there is no room for any token."""
        limit = asked.get("max_completion_tokens") or asked.get("max_tokens")
        may_call = asked.get("tools") and asked.get("tool_choice") != "none"

        async def turn() -> Said:
            try:
                return await branch.turn(asked.get("stop") or (), limit, "tools" if may_call else "reasoning")
            except OutOfTokens as end:
                return end.said

        turns = await asyncio.gather(*(turn() for _ in range(asked.get("n") or 1)))
        if not (written := sum(said.written for said in turns)):
            return None
        choices = []
        for index, said in enumerate(turns):
            message, reason = {"role": "assistant", "content": ""} | said.message, said.finish_reason
            if "reasoning_content" in message:  # clients read one name or the other
                message["reasoning"] = message["reasoning_content"]
            if "tool_calls" in message:
                reason = "tool_calls" if reason == "stop" else reason
                if asked.get("parallel_tool_calls") is False:
                    message["tool_calls"] = message["tool_calls"][:1]
            if said.written:
                chat, tools = [*messages, _message(message)], asked.get("tools") or []
                self._answered[_key(chat)] = self._answered[_key(chat, tools)] = branch, said.turn
            choices.append({"index": index, "message": message, "finish_reason": reason})
        read = turns[0].read
        return {
            "id": f"chatcmpl-{next(self._numbers)}",
            "object": "chat.completion",
            "created": int(time.time()),
            "model": asked.get("model", MODEL["id"]),
            "choices": choices,
            "usage": {"prompt_tokens": read, "completion_tokens": written, "total_tokens": read + written},
        }


def _chunks(completion: Json, options: Any) -> Iterator[Json]:
    """Yield a finished completion as the chunks of a stream."""
    head = {key: completion[key] for key in ("id", "created", "model")} | {"object": "chat.completion.chunk"}
    for choice in completion["choices"]:
        index, message = choice["index"], choice["message"]
        text = {key: value for key, value in message.items() if key != "tool_calls"}
        calls = [{"tool_calls": [{"index": i, **call}]} for i, call in enumerate(message.get("tool_calls", ()))]
        for delta in (text, *calls):
            yield head | {"choices": [{"index": index, "delta": delta, "finish_reason": None}]}
        yield head | {"choices": [{"index": index, "delta": {}, "finish_reason": choice["finish_reason"]}]}
    if isinstance(options, dict) and options.get("include_usage"):
        yield head | {"choices": [], "usage": completion["usage"]}


def _error(message: str, status: int, code: str | None = None) -> Any:
    from aiohttp import web

    error = {"message": message, "type": "invalid_request_error", "code": code}
    return web.json_response({"error": error}, status=status)


def _message(message: Json) -> Turn:
    """Return a request's message with its content as one string, and its images beside it."""
    message = marked(message)
    content = message.get("content") or ""
    if not isinstance(content, str):
        if odd := [part["type"] for part in content if part.get("type", "text") != "text"]:
            raise _Refused(f"content of type {odd[0]} is not supported; send text")
        content = "".join(part["text"] for part in content)
    return message | {"content": content}


def _key(messages: Sequence[Turn], tools: list[Json] | None = None) -> str:
    """Return a digest of what must stay the same for a conversation to be continued.

    Agents strip white space, drop the text beside a tool call, and serialise its arguments anew. None of that matters:
    the policy reads its own tokens. Reasoning that an agent drops must leave the context, so it counts.
    With `tools`, they and the text beside a call count too.
    """
    found: list[Any] = [tools]
    for message in messages:
        message = _message(message)
        found += [hashlib.sha256(file).hexdigest() for file in message.get(IMAGE_FILES, ())]
        content, thought = message["content"], ""
        if message["role"] == "assistant":
            thought, _, content = content.rpartition("</think>")
            thought = message.get("reasoning_content") or message.get("reasoning") or thought.replace("<think>", "")
        calls = [_call(call.get("function", call)) for call in message.get("tool_calls") or ()]
        found.append((message["role"], thought.strip(), calls, "" if calls and tools is None else content.strip()))
    return hashlib.blake2b(json.dumps(found).encode()).hexdigest()


def _call(function: Json) -> str:
    arguments: Any = function.get("arguments") or {}
    with suppress(ValueError, TypeError, RecursionError):
        arguments = json.loads(arguments)
    return f"{function['name']}({json.dumps(arguments, sort_keys=True)})"
