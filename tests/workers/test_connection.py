"""Who gets in at rank 0's port: no stranger, whatever it says, and nobody has to wait for one."""

import asyncio
import os
import pickle
import socket
import struct
from contextlib import suppress
from dataclasses import replace

import pytest

from megarl.workers import connection
from megarl.workers.connection import Listener
from megarl.workers.ipc import Stream

NUMBER = 5


class Trap:
    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return os.mkdir, (str(self.path),)


def with_listener(client):
    """What `client(listener, expected)` returns, and what the listener has said."""
    said = []

    async def run():
        listener = Listener(said.append)
        listening = asyncio.create_task(listener.listen())
        result = await client(listener, listener.expect(NUMBER))
        while listener._knocking:
            await asyncio.sleep(0.01)
        listening.cancel()
        listener.close()
        return result

    return asyncio.run(run()), said


async def get_in(listener, expected):
    """One of the run's own comes in and is understood."""
    theirs = await Stream.open(await listener.invitation.accept(NUMBER))
    ours = await Stream.open(await asyncio.wait_for(expected, 5))
    theirs.send({"hello": list(range(100_000))})
    assert len((await ours.receive())["hello"]) == 100_000
    ours.send("and back")
    assert await theirs.receive() == "and back"
    theirs.close()
    with pytest.raises(EOFError):
        await ours.receive()
    ours.close()


def knock(listener):
    return socket.create_connection(("127.0.0.1", listener.invitation.port), timeout=10)


def test_one_that_knows_the_secret_gets_in():
    _, said = with_listener(get_in)
    assert said == []


@pytest.mark.parametrize("say", ["garbage", "a pickle", "nothing", "what it hears"])
def test_a_stranger_without_the_secret_is_refused_and_nothing_it_sends_is_unpickled(say, tmp_path):
    trap = pickle.dumps(Trap(tmp_path / "sprung"))

    async def stranger(listener, expected):
        with knock(listener) as connected, suppress(ConnectionError):
            if say == "what it hears":
                for _ in range(2):
                    connected.sendall(await asyncio.to_thread(connected.recv, 32))
                connected.sendall(struct.pack("!q", NUMBER))
            else:
                sent = {"garbage": os.urandom(4096), "a pickle": struct.pack("!i", len(trap)) + trap, "nothing": b""}
                connected.sendall(sent[say])
            connected.shutdown(socket.SHUT_WR)
            while await asyncio.to_thread(connected.recv, 4096):
                pass
        assert not expected.done()
        await get_in(listener, expected)

    _, said = with_listener(stranger)
    assert len(said) == 1 and said[0].startswith("refused a connection from 127.0.0.1: ")
    assert not (tmp_path / "sprung").exists()


def test_a_wrong_secret_is_refused_by_both_ends():
    async def stranger(listener, expected):
        with pytest.raises(ConnectionError, match=f"127.0.0.1:{listener.invitation.port} .*secret"):
            await replace(listener.invitation, secret=bytes(32), addresses=["127.0.0.1"]).accept(NUMBER)
        assert not expected.done()
        await get_in(listener, expected)

    _, said = with_listener(stranger)
    assert said == ["refused a connection from 127.0.0.1: it doesn't know the secret of this run"]


def test_one_that_knows_the_secret_and_is_not_expected_is_refused():
    async def late(listener, expected):
        connected = await listener.invitation.accept(NUMBER + 1)
        assert await asyncio.get_running_loop().sock_recv(connected, 1) == b""
        connected.close()

    _, said = with_listener(late)
    assert said == ["refused a connection from 127.0.0.1: it is not expected"]


def test_silent_strangers_keep_nobody_waiting_and_are_refused_in_time(monkeypatch):
    async def silent(listener, expected):
        strangers = [knock(listener) for _ in range(100)]
        await get_in(listener, expected)
        assert len(listener._knocking) == 100, "they were refused before their time"
        monkeypatch.setattr(connection, "KNOCK_SECONDS", 0.1)
        with knock(listener) as last:
            while await asyncio.to_thread(last.recv, 32):
                pass
        for stranger in strangers:
            stranger.close()

    _, said = with_listener(silent)
    assert said[0] == "refused a connection from 127.0.0.1: the handshake timed out"
    assert len(said) == 101 and all(line.startswith("refused a connection") for line in said)


def test_an_engines_connection_has_no_deadline_for_reading_but_a_hosts_has():
    """TCP_USER_TIMEOUT also expires while a live peer doesn't read, as an engine that imports torch doesn't."""

    async def deadlines(listener, expected):
        with await listener.invitation.accept(NUMBER) as theirs, await expected as ours:
            before = [end.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) for end in (ours, theirs)]
            connection.limit_delivery(ours)
            return before, ours.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)

    assert with_listener(deadlines)[0] == ([0, 0], 90_000)
