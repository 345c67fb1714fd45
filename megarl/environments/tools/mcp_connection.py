"""One connection to an MCP server: its requests, what their errors mean, and when it has to be replaced."""

from __future__ import annotations

import asyncio
import inspect
import itertools
import time
from collections.abc import Coroutine
from contextlib import AsyncExitStack, suppress
from typing import Any

from mcp import Client, MCPError, StdioServerParameters, stdio_client, types
from mcp.client.streamable_http import streamable_http_client

from megarl.environments.tools.mcp_http import FAILURE, HttpClient
from megarl.runtime.messages.secrets import Secrets
from megarl.workers.services.errors import CallFailed, Refused, failure_of

_OPTIONS = inspect.signature(streamable_http_client).parameters
ANY_SIZE: dict[str, Any] = {"max_sse_event_size": None} if "max_sse_event_size" in _OPTIONS else {}  # 2.0 has no limit
START_SECONDS = 60.0
TIMEOUTS = 3  # of calls, one after the other, until a server that still lists its tools counts as hung
NO_SESSION = (404, 400)  # the protocol's status for a session that has expired, and that of many servers
SHOWN = 150  # characters of a reason
CLOSED, CUT_OFF = "Connection closed", "SSE stream "  # the library's own errors, whose code servers use for theirs too
# The protocol's errors that are about the server or the connection, and say nothing about a call's arguments.
SERVER_ERRORS = (
    0,  # the Python SDK's for an exception that the server hasn't handled
    types.PARSE_ERROR,
    types.INVALID_REQUEST,
    types.METHOD_NOT_FOUND,
    types.INTERNAL_ERROR,
    types.REQUEST_TIMEOUT,
    types.HEADER_MISMATCH,
    types.MISSING_REQUIRED_CLIENT_CAPABILITY,
    types.UNSUPPORTED_PROTOCOL_VERSION,
    types.URL_ELICITATION_REQUIRED,
)


class Connection:
    """Opens in the background. `seconds`: for each request, from when the last earlier one was answered."""

    def __init__(self, settings: dict[str, Any], seconds: float, secrets: Secrets) -> None:
        self._settings, self._seconds, self._secrets = settings, seconds, secrets
        self.tools: list[Any] = []
        self.is_retired = False  # it takes no more requests, and closes after the last
        self._deadlines: dict[asyncio.Task[Any], float] = {}  # of the requests under way, in their order
        self._timeouts: list[float] = []  # since the last answered call
        self._check: asyncio.Task[None] | None = None
        self._client: Any = None
        self._ready, self._closing = asyncio.Event(), asyncio.Event()
        self._holder = asyncio.create_task(self._hold())
        self._holder.add_done_callback(self._ended)
        self._failure: CallFailed = Refused(f"no answer within {START_SECONDS:g} s")
        self._starting = asyncio.get_running_loop().call_later(START_SECONDS, self._holder.cancel)

    async def ready(self) -> None:
        """Wait until it is open, and no longer in doubt. Raises Refused if it could not be opened."""
        await self._ready.wait()
        if self._client is None:
            raise Refused(str(self._failure), getattr(self._failure, "retry_after", 0.0))
        if self._check:
            await asyncio.shield(self._check)

    async def closed(self) -> None:
        await asyncio.wait([self._holder])

    async def call(self, name: str, arguments: dict[str, Any]) -> Any:
        """Return a call's result; an error about the call is a result too. Raises CallFailed."""
        began = time.monotonic()
        try:
            result = await self._request(self._client.call_tool(name, arguments))
        except Exception as error:  # of the transport, the protocol, or a result that misses its schema
            if not (isinstance(error, MCPError) and _is_about_the_call(error)):
                if isinstance(error, TimeoutError) and began > max(self._timeouts, default=0.0):
                    self._timeouts.append(time.monotonic())
                if isinstance(error, TimeoutError) or _http(error).get("status") in NO_SESSION:
                    await self._checked()
                raise self._failure_of(error, "tools/call") from None
            result = types.CallToolResult(content=[types.TextContent(text=error.message)], is_error=True)
        self._timeouts = []
        return result

    async def probe(self) -> None:
        """Raises CallFailed."""
        try:
            await self._request(self._client.list_tools(cache_mode="bypass"))
        except Exception as error:  # as in `call`
            if isinstance(error, TimeoutError) or _http(error).get("status") in NO_SESSION:
                self._retire()
            raise self._failure_of(error, "tools/list") from None

    async def _checked(self) -> None:
        """Retire the connection if its server hangs or has forgotten it. New calls wait until that is known."""

        async def check() -> None:
            with suppress(CallFailed):
                await self.probe()
            self._check = None

        if len(self._timeouts) >= TIMEOUTS:
            self._retire()
        elif not self.is_retired:
            self._check = self._check or asyncio.create_task(check())
            await asyncio.shield(self._check)

    async def _request(self, request: Coroutine[Any, Any, Any]) -> Any:
        """Raises TimeoutError. Waiting behind earlier requests doesn't count: a server may take one at a time."""
        task, deadlines = asyncio.create_task(request), self._deadlines
        deadlines[task] = time.monotonic() + self._seconds
        try:
            while not task.done() and (left := deadlines[task] - time.monotonic()) > 0:
                await asyncio.wait([task], timeout=left)
            if not task.done():
                raise TimeoutError(f"no result within {self._seconds:g} s (environment.seconds)")
            later = itertools.dropwhile(lambda other: other is not task, deadlines)
            deadlines.update(dict.fromkeys(later, time.monotonic() + self._seconds))
            return task.result()
        finally:
            task.cancel()
            del deadlines[task]
            if self.is_retired:
                self._retire()

    def _failure_of(self, error: BaseException, method: str | None) -> CallFailed:
        """`method`: of the request. The library may make others after it, whose refusal is not this one's."""
        while inner := getattr(error, "exceptions", None):  # a task group's
            error = inner[0]
        http = _http(error)
        reason = self._secrets.line(error if http else f"{type(error).__name__}: {error}")[:SHOWN]
        if isinstance(error, MCPError) and error.message == CLOSED:
            self._retire()
        if not http or http["status"] == 0 or method not in (None, http["method"]):
            return CallFailed(reason)
        if http["status"] is None or http["status"] in NO_SESSION and self.is_retired:
            return Refused(reason)
        if http["status"] in NO_SESSION:
            return CallFailed(reason, may_have_run=False)
        return failure_of(http["status"], http["headers"], reason)

    def _retire(self) -> None:
        self.is_retired = True
        if not self._deadlines:
            self._closing.set()

    def _ended(self, holder: asyncio.Task[None]) -> None:
        self.is_retired = True
        self._ready.set()
        if not holder.cancelled() and (error := holder.exception()):
            self._failure = self._failure_of(error, None)

    async def _hold(self) -> None:
        """The task that opens a connection has to close it, which ends a command's process."""
        settings = self._settings
        async with AsyncExitStack() as stack:
            if settings["url"]:
                http = await stack.enter_async_context(HttpClient(settings["headers"]))
                transport = streamable_http_client(settings["url"], http_client=http, **ANY_SIZE)
            else:
                command = {key: settings[key] for key in ("command", "args", "env")}
                transport = stdio_client(StdioServerParameters(**command, encoding_error_handler="replace"))
            client, cursor = await stack.enter_async_context(Client(transport)), None
            while True:
                page = await client.list_tools(cursor=cursor)
                self.tools += page.tools
                if not (cursor := page.next_cursor):
                    break
            self._starting.cancel()
            self._client = client
            self._ready.set()
            await self._closing.wait()


def _http(error: BaseException) -> dict[str, Any]:
    return error.data.get(FAILURE, {}) if isinstance(error, MCPError) and isinstance(error.data, dict) else {}


def _is_about_the_call(error: MCPError) -> bool:
    is_the_librarys = error.code == types.CONNECTION_CLOSED and error.message.startswith((CLOSED, CUT_OFF))
    return error.code not in SERVER_ERRORS and not is_the_librarys
