"""The episode of `environment.tools`: the policy calls tools until it answers without a call.

Schemas, results and errors are those of TRL's GRPOTrainer; data.chat_rendering decides how the policy reads them.
"""

from __future__ import annotations

import asyncio
import itertools
import json
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from megarl.environments.activity import EpisodeThreads
from megarl.environments.episode import Episode, OutOfTokens
from megarl.environments.messages import Turn
from megarl.environments.slots import slot
from megarl.environments.tools.factories import Factory, called
from megarl.environments.tools.signatures import signature_of
from megarl.environments.tools.tool import Illustrated, Offer, Schema, Tool, ToolFailed, ToolUnavailable
from megarl.plugins.images import has_image, hides_image, in_parts, marked, with_pixels
from megarl.plugins.loader import Unusable, load_function, number_of
from megarl.runtime.messages.secrets import print_traceback, without_known_keys
from megarl.sample_endings import Ending
from megarl.types import Image, ServiceDown

MALFORMED = "The tool call could not be parsed."


class ToolLoop:
    """An environment. Its `schemas` come from the trainer, in answer to its `offer`."""

    def __init__(self, tools: Sequence[Tool], factories: dict[str, Factory], settings: dict[str, Any]) -> None:
        self._tools, self._factories = tools, factories
        self._rounds, self.seconds = settings["max_tool_rounds"], settings["seconds"]
        self.schemas: dict[str, list[Schema]] = {}
        sets = {name: [*tools, *factory.tools] for name, factory in factories.items()} or {"": [*tools]}
        for names in ([tool.name for tool in members] for members in sets.values()):
            if twice := [name for name in names if names.count(name) > 1]:
                raise Unusable(f"environment has two tools called {twice[0]}; rename or remove one")
        described = {name: [tool.description for tool in members] for name, members in sets.items()}
        scoring = [factory.gives_scores for factory in factories.values()]
        notes = tuple(factory.note for factory in factories.values() if factory.note)
        self.offer = Offer(described, any(scoring), notes, leaves_scores=not all(scoring))

    async def __call__(self, episode: Episode) -> float | None:
        if not self._factories:
            episode.begin(tools=self.schemas[""])
            thread: ThreadPoolExecutor = EpisodeThreads(1)
            try:
                await self._converse(episode, self._tools, thread)
            finally:
                thread.shutdown(wait=False, cancel_futures=True)
            return None
        row = dict(episode.columns)
        name = "" if "" in self._factories else row.pop("environment", None)
        if name not in self._factories:
            raise ValueError(f"the row's environment is {name!r}, but environment.factory has {[*self._factories]}")
        factory = self._factories[name]
        episode.said.announce("reset")
        async with factory.instance(episode, self.seconds) as (instance, thread):
            *earlier, last = episode.marked_conversation
            observation = await called(thread, instance.reset, with_pixels(row) if episode.takes_images else row)
            episode.begin(
                [*earlier, _followed(last, "" if observation is None else _content(episode, observation))],
                self.schemas[name],
            )
            try:
                await self._converse(episode, [*self._tools, *factory.tools_of(instance)], thread)
            except OutOfTokens:
                if not factory.gives_scores:
                    raise
            if not factory.gives_scores:
                return None
            episode.said.announce("get_reward")
            return number_of(await called(thread, instance.get_reward, {}))

    async def _converse(self, episode: Episode, tools: Sequence[Tool], thread: ThreadPoolExecutor) -> None:
        """A turn's synchronous calls run in order in `thread`, its asynchronous ones at once."""
        by_name = {tool.name: tool for tool in tools}
        for rounds in itertools.count():
            said = await episode.turn(parse="tools")
            if rounds == self._rounds:
                if said.message.get("tool_calls") or said.bad_calls:
                    episode.said.ending = Ending.ROUND_LIMIT
                return
            if calls := said.message.get("tool_calls"):
                results = [asyncio.create_task(self._result(episode, by_name, call, thread)) for call in calls]
                try:
                    episode.reply(await asyncio.gather(*results))
                finally:
                    for result in results:
                        result.cancel()
            elif not said.bad_calls:
                return
            for _ in range(said.bad_calls):
                episode.count_tool_error()
            if said.bad_calls:
                episode.reply([{"role": "tool", "name": "unknown", "content": str({"error": MALFORMED})}])

    async def _result(self, episode: Episode, tools: dict[str, Tool], call: Turn, thread: ThreadPoolExecutor) -> Turn:
        name = call["function"]["name"]
        failure: Exception | str | None = None
        try:
            if name not in tools:
                raise ToolFailed(f"Tool {name} not found.")
            arguments = _arguments(call["function"]["arguments"])
            async with slot(tools[name].slots, episode, self.seconds):
                result = await called(thread, tools[name].function, arguments)
        except (ToolUnavailable, ServiceDown):
            raise
        except Exception as error:  # a tool may raise anything
            message = str(error)
            if not isinstance(error, ToolFailed):  # which has no key, and may quote the policy's own program
                print_traceback()
                message = without_known_keys(message)
            result = {"error": message or type(error).__name__}
            failure = message.strip().rpartition("\n")[2] if isinstance(error, ToolFailed) else error
        # Both restart the clock: the limit is for each call, and the turn's next one may have waited for this.
        if name in tools:
            episode.count_tool_call(name, failure)
        else:
            episode.count_tool_error()
        return {"role": "tool", "name": _text(name), "tool_call_id": call["id"], "content": _content(episode, result)}


async def load_tools(settings: dict[str, Any]) -> ToolLoop:
    """Return the environment of the section `environment`. Raises Unusable."""
    tools = []
    for name in settings["tools"]:
        if name == "python":
            from megarl.environments.tools.python import python_tool

            tools.append(python_tool(settings["sandbox"]))
        else:
            function = load_function("environment.tools", name)
            signature = signature_of(f"environment.tools={name}", function)
            tools.append(Tool(signature.name, function, signature))
    for name, server in settings["mcp_servers"].items():
        from megarl.environments.tools.mcp_servers import Server

        tools += await Server(name, server, settings["seconds"], settings["wait_minutes"]).tools()
    named = settings["factory"] or {}
    named = {"": named} if isinstance(named, str) else named
    return ToolLoop(tools, {name: await Factory.load(factory) for name, factory in named.items()}, settings)


def _arguments(text: str) -> dict[str, Any]:
    try:
        arguments = json.loads(text or "{}")
    except (ValueError, RecursionError):
        arguments = None
    if not isinstance(arguments, dict):
        raise ToolFailed("The arguments must be a JSON object.")
    return arguments


def _content(episode: Episode, result: Any) -> Any:
    """Return a result as a message's content: a list if it has images, else text."""
    result, text = (result.parts, result.text) if isinstance(result, Illustrated) else (result, result)
    if not has_image(result):
        return _text(result)
    if not episode.takes_images:
        episode.note_unseen_image()
        return _text(text)
    parts = result if isinstance(result, list | tuple) else [result]
    return [_text(part) if isinstance(part, str) else part for part in parts]


def _followed(message: Turn, added: Any) -> Turn:
    """Return a message with what `reset` has returned at its end."""
    if isinstance(added, str):
        return message | {"content": message["content"] + added}
    message = in_parts(message, lambda file: Image(**file))
    return marked(message | {"content": [*message["content"], *added]})


def _text(result: Any) -> str:
    """Return a result, or a list of content blocks, as text that can be tokenised."""
    blocks = result if isinstance(result, list) else []
    kinds = [block.get("type") if isinstance(block, dict) else None for block in blocks]
    if "image" in kinds or hides_image(result):
        raise TypeError(
            "a tool has returned an image; return it alone or in a list, and set data.images=true in a new run or "
            "stage (run.init_from)"
        )
    if kinds and all(kind == "text" and "text" in block for kind, block in zip(kinds, blocks, strict=True)):
        result = "".join(block["text"] for block in blocks)
    return str(result).encode(errors="replace").decode()
