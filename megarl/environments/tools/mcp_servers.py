"""The tools of an MCP server. A worker has one connection to it, which its episodes share."""

from __future__ import annotations

import asyncio
import json
import os
from contextlib import AsyncExitStack
from string import Template
from typing import Any

from megarl.environments.tools.tool import Illustrated, Tool, ToolFailed, ToolUnavailable
from megarl.plugins.loader import Unusable, first_line

START_SECONDS = 60.0


class Server:
    """Connects on first use, and again after the connection is lost."""

    def __init__(self, name: str, settings: dict[str, Any]) -> None:
        self._key, self._settings = f"environment.mcp_servers.{name}", dict(settings)
        try:
            from mcp import Client  # noqa: F401
        except ImportError:
            raise Unusable(f"{self._key} needs mcp 2.0 or later; pip install 'mcp>=2'") from None
        for part in ("env", "headers"):
            try:
                self._settings[part] = {k: Template(v).substitute(os.environ) for k, v in settings[part].items()}
            except (KeyError, ValueError) as error:
                raise Unusable(f"{self._key}.{part}: no variable {error}; export it, or write $$ for $") from None
        self._client: Any = None
        self._holder: asyncio.Task[None] | None = None
        self._connecting = asyncio.Lock()

    async def tools(self) -> list[Tool]:
        """Raises Unusable if the server doesn't answer, or lacks a tool."""
        found, cursor = [], None
        try:
            client = await self._connected()
            while True:
                page = await asyncio.wait_for(client.list_tools(cursor=cursor), START_SECONDS)
                found += page.tools
                if not (cursor := page.next_cursor):
                    break
        except Exception as error:  # of the transport, the protocol or the process
            fix = "check its url and headers" if self._settings["url"] else "run its command to see why"
            raise Unusable(f"{self._key} doesn't answer ({_reason(error)}); {fix}") from None
        names = [tool.name for tool in found]
        wanted = self._settings["tools"] or names
        if not names:
            raise Unusable(f"{self._key} has no tools; remove it")
        if missing := [name for name in wanted if name not in names]:
            raise Unusable(f"{self._key}.tools: the server has no {missing[0]}, but {', '.join(names)}")
        return [self._tool(tool) for tool in found if tool.name in wanted]

    def _tool(self, tool: Any) -> Tool:
        async def call(**arguments: Any) -> str | Illustrated:
            return await self._call(tool.name, arguments)

        function = {"name": tool.name, "description": tool.description or "", "parameters": tool.input_schema}
        return Tool(tool.name, call, {"type": "function", "function": function})

    async def _call(self, name: str, arguments: dict[str, Any]) -> str | Illustrated:
        from mcp import MCPError, types

        try:
            json.dumps(arguments, ensure_ascii=False).encode()
        except UnicodeError:  # it would end the connection that all episodes share
            raise ToolFailed("The arguments are not valid Unicode.") from None
        client = None
        try:
            client = await self._connected()
            result = await client.call_tool(name, arguments)
        except Exception as error:  # as in `tools`
            if client and not await _is_lost(client, error, types.CONNECTION_CLOSED):  # also for an invalid result
                raise ToolFailed(error.message if isinstance(error, MCPError) else _reason(error)) from None
            if client is self._client and self._holder:
                self._client = None
                self._holder.cancel()
            raise ToolUnavailable(f"{self._key} doesn't answer ({_reason(error)})") from None
        text = "\n".join(map(_text, result.content))
        if not text and result.structured_content is not None:
            text = json.dumps(result.structured_content, ensure_ascii=False)
        if result.is_error:
            raise ToolFailed(text)
        if any(map(_image, result.content)):
            parts = [part for block in result.content for part in ("\n", _image(block) or _text(block))]
            return Illustrated(parts[1:], text)
        return text

    async def _connected(self) -> Any:
        async with self._connecting:
            if self._client is None or self._holder is None or self._holder.done():
                ready = asyncio.Event()
                self._holder = holder = asyncio.create_task(self._hold(ready))
                holder.add_done_callback(lambda _: ready.set())
                try:
                    await asyncio.wait_for(ready.wait(), START_SECONDS)
                except BaseException:
                    holder.cancel()
                    await asyncio.wait([holder])  # which ends the server's process
                    raise
                if holder.done():
                    holder.result()
            return self._client

    async def _hold(self, ready: asyncio.Event) -> None:
        """Keep a connection until this is cancelled: the task that opens one has to close it."""
        from mcp import Client, StdioServerParameters, stdio_client
        from mcp.client.streamable_http import create_mcp_http_client, streamable_http_client

        settings = self._settings
        async with AsyncExitStack() as stack:
            if settings["url"]:
                http = await stack.enter_async_context(create_mcp_http_client(settings["headers"]))
                transport = streamable_http_client(settings["url"], http_client=http)
            else:
                transport = stdio_client(StdioServerParameters(**{k: settings[k] for k in ("command", "args", "env")}))
            self._client = await stack.enter_async_context(Client(transport))
            ready.set()
            await asyncio.Future()


async def _is_lost(client: Any, error: Any, closed: int) -> bool:
    """Return whether an error is the connection's. Over HTTP those have the same codes as a tool's own."""
    if getattr(error, "code", None) == closed:
        return True
    try:
        await client.list_tools(cache_mode="bypass")
    except Exception:  # as in `tools`
        return True
    return False


def _image(block: Any) -> dict[str, Any] | None:
    """Return an image block, or a resource that is an image, as a message's part."""
    resource = getattr(block, "resource", None)
    is_picture = str(getattr(resource, "mime_type", "")).startswith("image/")
    data = block.data if block.type == "image" else getattr(resource, "blob", None) if is_picture else None
    return {"type": "image", "data": data} if data else None


def _text(block: Any) -> str:
    """Return a content block's text, or a resource's; of other blocks, the type."""
    text = getattr(getattr(block, "resource", block), "text", None)
    return f"[{block.type}]" if text is None else text


def _reason(error: BaseException) -> str:
    while inner := getattr(error, "exceptions", None):  # a task group's
        error = inner[0]
    return f"{type(error).__name__}: {first_line(error)}".removesuffix(": ")[:150]
