"""A timeout of a reward's own work is the response's doing. One while it waits for a server is an outage."""

import socket
from pathlib import Path

import pytest
from scripted_episodes import answer, config_in, play

from megarl.rewards.pool import RewardPool

pytestmark = pytest.mark.processes

CODE = """
import asyncio, signal, socket, subprocess, time, urllib.request
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.pool import ThreadPool
import aiohttp, httpx

class Expired(Exception):
    pass

def work(url):
    urllib.request.urlopen(url, timeout=30) if url else time.sleep(30)

async def awaited(url):
    if not url:
        await asyncio.sleep(30)
    async with httpx.AsyncClient(timeout=30, verify=False) as client:
        await client.get(url)

def alarm(url, kind=TimeoutError):
    def expire(*_):
        raise kind("timed out")
    signal.signal(signal.SIGALRM, expire)
    signal.setitimer(signal.ITIMER_REAL, 0.3)
    work(url)

def own_exception(url):
    alarm(url, Expired)

def nested_loop(url):
    asyncio.run(asyncio.wait_for(awaited(url), 0.5))

def pool(url):
    ThreadPool(1).apply_async(work, (url,)).get(0.3)

def future(url):
    ThreadPoolExecutor(1).submit(work, url).result(0.3)

def system_call(url):
    if not url:
        child = subprocess.Popen(["true"], stdin=subprocess.PIPE, bufsize=0)
        child.wait()
        child.stdin.write(b"input")
    socket.create_connection(("127.0.0.1", int(url.rpartition(":")[2])), 0.1).recv(1)

def stuck(url):
    work(url)

async def wait_for(url):
    await asyncio.wait_for(awaited(url), 0.5)

async def in_thread(url):
    await asyncio.wait_for(asyncio.to_thread(work, url), 0.3)

async def total_timeout(url):
    if not url:
        async with asyncio.timeout(0.1):
            await asyncio.sleep(30)
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=0.3)) as session:
        await session.get(url)

async def cancelled(url):
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(awaited(url))

def score(response, answer):
    return globals()[answer](response.strip())

async def play(episode):
    await episode.chat()
    await globals()[episode.columns["how"]](episode.columns["url"])
"""
SYNCHRONOUS = ("alarm", "own_exception", "nested_loop", "pool", "future", "system_call", "stuck")
ASYNCHRONOUS = ("wait_for", "in_thread", "total_timeout", "cancelled")


@pytest.fixture
def silent_server(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    Path("limits.py").write_text(CODE)
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"http://127.0.0.1:{server.getsockname()[1]}"


@pytest.mark.parametrize(
    "how",
    [
        how if how in ("alarm", "wait_for") else pytest.param(how, marks=pytest.mark.full)
        for how in SYNCHRONOUS + ASYNCHRONOUS
    ],
)
def test_a_rewards_timeout_is_blamed_on_the_response_unless_it_waits_for_a_server(silent_server, how):
    with RewardPool(reward="limits:score", wall_seconds=2, cpu_seconds=10) as pool:
        (local,) = pool.grade([(" ", how, False)])
        (remote,) = pool.grade([(silent_server, how, False)])
    assert local.status.failed and local.caused_failure, local
    assert remote.status.failed and not remote.caused_failure, remote


def test_so_is_an_environments(silent_server, tmp_path):
    rows = [{"question": "1?", "how": how, "url": url} for how in ASYNCHRONOUS[:3] for url in ("", silent_server)]
    responses, _ = play(config_in(tmp_path, {"name": "limits:play"}, rows), tmp_path, lambda _: answer("1"))
    assert all("Timeout" in response.failure for response in responses)
    assert [response.episode["ending"] for response in responses] == ["error", "outage"] * 3
    assert [response.episode.get("caused_failure", False) for response in responses] == [True, False] * 3
