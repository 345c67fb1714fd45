"""Tells from the stack frames of a thread, a task or an exception whether code is waiting for a server."""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Iterator
from types import FrameType
from typing import Any

# The packages and modules, with their submodules, in which a client waits for a server.
NETWORK_MODULES = re.compile(
    r"(socket|ssl|http\.client|httpx2?|httpcore2?|httplib2|urllib\.request|urllib3|requests|grpc|websockets"
    r"|aiohttp\.(client\w*|connector|streams)|(openai|anthropic)\._base_client|redis\.(asyncio\.)?connection)(\.|$)"
)


def waits_for_network(frame: FrameType) -> bool:
    if frame.f_globals is vars(asyncio.streams):  # which also reads the pipes of a subprocess
        transport = getattr(frame.f_locals.get("self"), "_transport", None)
        return frame.f_code.co_name == "open_connection" or bool(transport and transport.get_extra_info("peername"))
    return bool(NETWORK_MODULES.match(frame.f_globals.get("__name__", "")))


def frames_of_thread(ident: int) -> Iterator[FrameType]:
    frame = sys._current_frames().get(ident)
    while frame:
        yield frame
        frame = frame.f_back


def frames_of_task(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    coroutine: Any = task.get_coro()
    while frame := getattr(coroutine, "cr_frame", None):
        yield frame
        coroutine = coroutine.cr_await
