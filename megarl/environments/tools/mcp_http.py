"""The HTTP client under an MCP connection, which keeps a request's failure with that request.

With its own client, the library ends the whole connection on a network error, and reports every HTTP status as the
same error. This one turns both into a JSON-RPC error of that request, whose data says what has happened.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import anyio
import httpx2
from mcp import types

FAILURE = "megarl/http"  # key in an error's data: method, status (0: no reply; None: not sent) and headers
SHORT_SECONDS = 15.0  # to connect, and for a notification, behind which the library holds all other messages
IDLE_SECONDS = 2.0  # less than servers keep an idle connection, so that none closes one under a call
REDIRECTS = (307, 308)  # which the library follows
# Errors that the protocol sends with status 400, and that the library or the policy has to see.
PASSED_ON = (types.INVALID_PARAMS, types.HEADER_MISMATCH, types.UNSUPPORTED_PROTOCOL_VERSION)


class HttpClient(httpx2.AsyncClient):
    def __init__(self, headers: Mapping[str, str]) -> None:
        logging.getLogger("httpx2").setLevel(logging.WARNING)  # below, it logs each URL with its key
        limits = httpx2.Limits(max_connections=None, max_keepalive_connections=20, keepalive_expiry=IDLE_SECONDS)
        timeout = httpx2.Timeout(None, connect=SHORT_SECONDS)
        super().__init__(headers=headers, limits=limits, timeout=timeout, follow_redirects=True)  # mcp 2.0 follows none

    async def send(self, request: httpx2.Request, **options: Any) -> httpx2.Response:
        if request.method == "GET":  # a stream that the library reopens itself
            return await super().send(request, **options)
        message = json.loads(await request.aread() or "{}")
        status: int | None
        try:
            with anyio.fail_after(None if {"id", "method"} <= message.keys() else SHORT_SECONDS):
                response = await super().send(request, **options)
                if not (response.is_success and "text/event-stream" in response.headers.get("content-type", "")):
                    await response.aread()
        except (httpx2.RequestError, OSError) as error:
            is_unsent = isinstance(error, httpx2.ConnectError | httpx2.ConnectTimeout | httpx2.ProxyError)
            status, headers, words = None if is_unsent else 0, {}, f"{type(error).__name__}: {error}"
        else:
            status, headers = response.status_code, dict(response.headers)
            if response.is_success or status in REDIRECTS or status == 400 and _code(response) in PASSED_ON:
                return response
            words = f"HTTP {status}: {response.text}"
        data = {FAILURE: {"method": message.get("method"), "status": status, "headers": headers}}
        failure = {"code": types.INTERNAL_ERROR, "message": words.removesuffix(": "), "data": data}
        return httpx2.Response(502, json={"jsonrpc": "2.0", "id": message.get("id"), "error": failure}, request=request)


def _code(response: httpx2.Response) -> object:
    with suppress(ValueError, LookupError, TypeError):
        return response.json()["error"]["code"]
    return None
