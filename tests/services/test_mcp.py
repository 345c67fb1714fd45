"""The real MCP client against servers that return each kind of content and error of the specification, or fail."""

import asyncio
import json
import sys
import threading
from collections import Counter
from contextlib import contextmanager

import psutil
import pytest
from loopback import RESET, serving

from megarl.environments.tools.mcp_servers import Server
from megarl.environments.tools.tool import ToolFailed, ToolUnavailable
from megarl.types import ServiceDown

KEY = "made-up-key-12345"
STREAM = {"content-type": "text/event-stream"}
FOUND = {"result": {"content": [{"type": "text", "text": "found"}]}}
SETTINGS = {"url": None, "headers": {}, "command": None, "args": [], "env": {}, "tools": []}


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr("megarl.workers.services.policy.RETRY_SECONDS", 0.001)
    monkeypatch.setenv("SEARCH_KEY", KEY)


@contextmanager
def mcp_server(on_call, forgotten=404, **tool):
    """Of protocol 2025-06-18, with sessions. on_call(query) returns a JSON-RPC reply's fields, or an HTTP reply."""
    seen, sessions = Counter(), set()

    def respond(request):
        assert request.path == f"/mcp?key={KEY}"
        method, headers = request.json.get("method"), STREAM
        seen[method] += 1
        if method == "initialize":
            sessions.add(session := str(seen[method]))
            about = {"capabilities": {"tools": {}}, "serverInfo": {"name": "s", "version": "1"}}
            reply, headers = (
                {"result": {"protocolVersion": "2025-06-18", **about}},
                STREAM | {"mcp-session-id": session},
            )
        elif request.headers["mcp-session-id"] not in sessions:
            return forgotten, {"jsonrpc": "2.0", "id": None, **error(-32000, "No valid session")}
        elif "id" not in request.json:
            return 202, b""
        elif method == "tools/list":
            reply = {"result": {"tools": [{"name": "search", "inputSchema": {"type": "object"}, **tool}]}}
        else:
            seen[query := request.json["params"]["arguments"]["query"]] += 1
            if not isinstance(reply := on_call(query), dict):
                return reply
        return 200, f"data: {json.dumps({'jsonrpc': '2.0', 'id': request.json['id'], **reply})}\n\n".encode(), headers

    with serving(respond) as url:
        yield {"url": url + "/mcp?key=${SEARCH_KEY}"}, seen, sessions


def error(code, message="No such owl"):
    return {"error": {"code": code, "message": message}}


def content(*blocks, **more):
    return {"result": {"content": blocks, **more}}


def searching(settings, use, **limits):
    """Return use(search), where search(query) returns what the policy reads, "masked" or "down"."""

    async def run():
        (tool,) = await Server("web", SETTINGS | settings, **limits).tools()

        async def search(query):
            try:
                result = await tool.function(query=query)
            except (ToolFailed, ToolUnavailable, ServiceDown) as failure:
                assert KEY not in str(failure)
                return {ToolUnavailable: "masked", ServiceDown: "down"}.get(type(failure), f"error: {failure}")
            return getattr(result, "text", result)

        return await use(search)

    return asyncio.run(run())


def in_turn(*queries):
    async def use(search):
        return [await search(query) for query in queries]

    return use


LINK = {"type": "resource_link", "uri": "file:///owls.md", "name": "owls.md", "description": "All about owls"}
CASES = {
    "texts": (content({"type": "text", "text": "a"}, {"type": "text", "text": "b"}), "a\nb"),
    "nothing": (content(), ""),
    "large image": (content({"type": "image", "mimeType": "image/png", "data": "AAAA" * 600_000}), "[image]"),
    "audio": (content({"type": "audio", "mimeType": "audio/wav", "data": "AAAA"}), "[audio]"),
    "link": (content(LINK), "[resource_link: file:///owls.md, owls.md, All about owls]"),
    "text resource": (content({"type": "resource", "resource": {"uri": "a://b", "text": "owls"}}), "owls"),
    "blob": (content({"type": "resource", "resource": {"uri": "a://b", "blob": "AAAA"}}), "[resource: a://b]"),
    "structured": (content(structuredContent={"n": 1}), '{"n": 1}'),
    "structured and its text": (content({"type": "text", "text": "1"}, structuredContent={"n": 1}), "1"),
    "structured and audio": (
        content({"type": "audio", "mimeType": "audio/wav", "data": "AAAA"}, structuredContent={"n": 1}),
        '[audio]\n{"n": 1}',
    ),
    "the tool's error": (content({"type": "text", "text": f"Not for {KEY}"}, isError=True), "error: Not for ***"),
    **{f"error {code}": (error(code), "error: No such owl") for code in (-32602, -32000, -32002, 7)},
    "invalid params with 400": ((400, {"jsonrpc": "2.0", "id": None, **error(-32602)}), "error: No such owl"),
    **{f"error {code}": (error(code), "masked") for code in (0, -32700, -32600, -32601, -32603, -32001, -32042)},
    **{f"status {code}": ((code, {"error": f"key={KEY}"}), "masked") for code in (202, 302, 403, 413, 500, 502)},
    "an error with 500": ((500, {"jsonrpc": "2.0", "id": None, **error(-32000)}), "masked"),
    "unknown content": (content({"type": "smell"}), "masked"),
    "a page": ((200, b"<html>", {"content-type": "text/html"}), "masked"),
    "reset": (RESET, "masked"),
    "empty stream": ((200, b"", STREAM), "masked"),
    "cut stream": ((200, b"data: {", STREAM | {"content-length": 99}), "masked"),
    "cut JSON": ((200, b"{", {"content-length": 99}), "masked"),
}


@pytest.mark.parametrize("case", CASES)
def test_a_call_gets_its_result_or_is_masked_and_leaves_the_others_alone(case):
    (reply, read), waits, done = CASES[case], threading.Event(), threading.Event()

    def on_call(query):
        if query == "other":
            waits.set()
        assert (done if query == "other" else waits).wait(60)
        return FOUND if query == "other" else reply

    async def use(search):
        other = asyncio.create_task(search("other"))
        return await search("this"), done.set() or await other

    with mcp_server(on_call) as (settings, seen, _):
        assert searching(settings, use) == (read, "found")
    assert seen["this"] == seen["other"] == seen["initialize"] == 1


def test_a_result_that_misses_its_schema_is_masked_and_bad_arguments_are_not_sent():
    with mcp_server(lambda _: FOUND, outputSchema={"type": "object"}) as (settings, seen, _):
        nan, surrogate, result = searching(settings, in_turn(float("nan"), "\ud800", "owl"))
    assert "finite numbers" in nan and "Unicode" in surrogate and result == "masked" and seen["initialize"] == 1


@pytest.mark.parametrize("hint", [None, "idempotentHint", "readOnlyHint"])
def test_a_call_is_repeated_if_it_was_refused_or_is_idempotent(hint):
    faults = {"busy": (429, {}, {"retry-after-ms": 5}), "full": (503, {}), "gateway": (502, {}), "reset": RESET}
    with mcp_server(lambda query: faults.pop(query, FOUND), annotations={hint: True} if hint else {}) as (settings, *_):
        assert searching(settings, in_turn(*faults)) == ["found", "found", *["found" if hint else "masked"] * 2]


@pytest.mark.parametrize("forgotten", [404, 400])
def test_an_expired_session_is_opened_again_and_costs_no_call(forgotten):
    with mcp_server(lambda _: sessions.clear() or FOUND, forgotten) as (settings, seen, sessions):
        assert searching(settings, in_turn("a", "b")) == ["found", "found"] and seen["b"] == 1


@pytest.mark.parametrize("status", [404, 400])
def test_the_same_status_for_one_call_costs_that_call_and_not_the_session(status):
    with mcp_server(lambda query: (status, {}) if query == "a" else FOUND) as (settings, seen, _):
        assert searching(settings, in_turn("a", "b")) == ["masked", "found"] and seen["initialize"] == 1


def test_a_quota_that_has_ended_is_an_outage_although_the_tools_are_listed():
    with mcp_server(lambda _: (429, {})) as (settings, *_):
        assert searching(settings, in_turn("a"), wait_minutes=0) == ["down"]


def test_more_calls_than_the_librarys_pool_holds_run_at_once():
    together = threading.Barrier(110)

    async def use(search):
        return await asyncio.gather(*map(search, range(110)))

    with mcp_server(lambda _: together.wait(60) >= 0 and FOUND) as (settings, *_):
        assert searching(settings, use) == ["found"] * 110


BLOCKING = """
import json, os, sys, time

for asked in map(json.loads, sys.stdin):
    about = {"protocolVersion": "2025-06-18", "capabilities": {}, "serverInfo": {"name": "s", "version": "1"}}
    tools = {"tools": [{"name": "search", "inputSchema": {"type": "object"}}]}
    result = {"initialize": about, "tools/list": tools}.get(asked["method"], {})
    if asked["method"] == "tools/call":
        if (seconds := asked["params"]["arguments"]["query"]) == "never":
            continue
        time.sleep(seconds)
        result = {"content": [{"type": "text", "text": str(os.getpid())}]}
    if "id" in asked:
        print(json.dumps({"jsonrpc": "2.0", "id": asked["id"], "result": result}), flush=True)
"""


@pytest.mark.processes
def test_a_server_that_hangs_is_replaced_but_not_one_that_is_busy_or_loses_a_call():
    async def use(search):
        (first,) = {*await asyncio.gather(*map(search, [0.05] * 30))}  # together they take longer than the limit
        assert await in_turn("never", 0)(search) == ["masked", first]
        hung, second = await in_turn(600, 0)(search)
        assert hung == "masked" and psutil.pid_exists(int(second)) and not psutil.pid_exists(int(first))
        *_, third = await in_turn("never", "never", "never", 0)(search)
        assert int(third) != int(second)

    searching({"command": sys.executable, "args": ["-c", BLOCKING]}, use, seconds=1)
