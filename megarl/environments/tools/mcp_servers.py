"""The tools of an MCP server. A worker has one connection to it, which its episodes share."""

from __future__ import annotations

import asyncio
import json
import os
import re
from functools import partial
from itertools import pairwise
from string import Template
from typing import TYPE_CHECKING, Any

from megarl.environments.tools.tool import Illustrated, Tool, ToolFailed, ToolUnavailable
from megarl.plugins.loader import Unusable
from megarl.runtime.messages.secrets import Secrets, secrets_in, with_variables
from megarl.types import ServiceDown
from megarl.workers.services.errors import CallFailed, Refused
from megarl.workers.services.policy import CHECK_MINUTES, WAIT_MINUTES, Service
from megarl.workers.services.secrets import expanded

if TYPE_CHECKING:
    from megarl.environments.tools.mcp_connection import Connection

KEY_NAME = re.compile("(?i)key|token|secret|pass|auth|cookie")  # of a header, a variable or a flag
RETRIES = 3  # of a call that may be repeated


class Server:
    """Connects on first use, and again after the connection is lost. The limits are those of `environment`."""

    def __init__(
        self, name: str, settings: dict[str, Any], seconds: float = 60.0, wait_minutes: float = WAIT_MINUTES
    ) -> None:
        self._key, self._settings, self._minutes = f"environment.mcp_servers.{name}", dict(settings), wait_minutes
        try:
            from megarl.environments.tools.mcp_connection import Connection
        except ImportError:
            raise Unusable(f"{self._key} needs mcp 2.0 or later; pip install 'mcp>=2'") from None
        for part in ("env", "headers"):
            try:
                self._settings[part] = {k: Template(v).substitute(os.environ) for k, v in settings[part].items()}
            except (KeyError, ValueError) as error:
                raise Unusable(
                    f"{self._key}.{part}: no environment variable {error}; export it, or write $$ for $"
                ) from None
        self._settings["url"] = url = expanded(f"{self._key}.url", settings["url"]) if settings["url"] else ""
        self._settings["args"] = with_variables(settings["args"], f"{self._key}.args")
        named = [*self._settings["headers"].items(), *self._settings["env"].items(), *pairwise(settings["args"])]
        keys = [value for name, value in named if KEY_NAME.search(name)]
        self._secrets = Secrets(url, [*keys, *secrets_in(settings, self._key)])
        self._connect = partial(Connection, self._settings, seconds, self._secrets)
        self._connection: Connection | None = None
        self._replacing = asyncio.Lock()

    async def tools(self) -> list[Tool]:
        """Raises ServiceDown if the server doesn't answer at once, and Unusable if it lacks a tool."""
        try:
            starting = Service(self._key, "environment", CHECK_MINUTES * bool(self._settings["url"]), 0, self._probe)
            found = (await starting.call(self._connected)).tools
        except ServiceDown as down:
            fix = "check its url and headers" if self._settings["url"] else "run its command to see why"
            raise ServiceDown(f"{down}; {fix}") from None
        names = [tool.name for tool in found]
        wanted = self._settings["tools"] or names
        if not names:
            raise Unusable(f"{self._key} has no tools; remove it")
        if missing := [name for name in wanted if name not in names]:
            raise Unusable(f"{self._key}.tools: the server has no tool {missing[0]}; it has {', '.join(names)}")
        return [self._tool(tool) for tool in found if tool.name in wanted]

    def _tool(self, tool: Any) -> Tool:
        """Each tool is a service of its own: the quota of one may end while the others work."""
        service = Service(f"{tool.name} of {self._key}", "environment", self._minutes, RETRIES, self._probe)
        read_only = bool(tool.annotations and tool.annotations.read_only_hint)
        idempotent = read_only or bool(tool.annotations and tool.annotations.idempotent_hint)

        async def call(**arguments: Any) -> str | Illustrated:
            async def attempt() -> Any:
                return await (await self._connected()).call(tool.name, arguments)

            _check_sendable(arguments)
            try:
                return self._read(await service.call(attempt, read_only=read_only, idempotent=idempotent))
            except CallFailed as failure:
                raise ToolUnavailable(f"{self._key} doesn't answer this call ({failure})") from None

        function = {"name": tool.name, "description": tool.description or "", "parameters": tool.input_schema}
        return Tool(tool.name, call, {"type": "function", "function": function})

    def _read(self, result: Any) -> str | Illustrated:
        """Return what the policy reads of a result. Raises ToolFailed for the tool's own error."""
        texts, images = [*map(_text, result.content)], [*map(_image, result.content)]
        if result.structured_content is not None and not any(getattr(block, "text", "") for block in result.content):
            if not any(texts):
                texts, images = [], []
            texts.append(json.dumps(result.structured_content, ensure_ascii=False))
            images.append(None)
        if result.is_error:
            raise ToolFailed(self._secrets.hide_known("\n".join(texts)))
        parts = [part for image, text in zip(images, texts, strict=True) for part in ("\n", image or text)]
        return Illustrated(parts[1:], "\n".join(texts)) if any(images) else "\n".join(texts)

    async def _probe(self) -> None:
        await (await self._connected()).probe()

    async def _connected(self) -> Connection:
        """Raises Refused."""
        async with self._replacing:
            if self._connection is None or self._connection.is_retired:
                if self._connection and not self._settings["url"]:  # the old process may hold a port or a lock
                    await self._connection.closed()
                self._connection = self._connect()
            connection = self._connection
        await connection.ready()
        if connection.is_retired:
            raise Refused("the connection was lost")
        return connection


def _check_sendable(arguments: dict[str, Any]) -> None:
    """Raise ToolFailed for arguments that would end the connection that all episodes share."""
    try:
        json.dumps(arguments, ensure_ascii=False, allow_nan=False).encode()
    except UnicodeError:
        raise ToolFailed("The arguments are not valid Unicode.") from None
    except ValueError:
        raise ToolFailed("The arguments must have finite numbers.") from None


def _image(block: Any) -> dict[str, Any] | None:
    """Return an image block, or a resource that is an image, as a message's part."""
    resource = getattr(block, "resource", None)
    is_picture = str(getattr(resource, "mime_type", "")).startswith("image/")
    data = block.data if block.type == "image" else getattr(resource, "blob", None) if is_picture else None
    return {"type": "image", "data": data} if data else None


def _text(block: Any) -> str:
    """Return a content block's text, or a resource's; of other blocks, the type and whatever names them."""
    inner = getattr(block, "resource", block)
    if (text := getattr(inner, "text", None)) is not None:
        return str(text)
    names = ", ".join(str(value) for key in ("uri", "name", "description") if (value := getattr(inner, key, None)))
    return f"[{block.type}{names and ': '}{names}]"
