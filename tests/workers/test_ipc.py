"""Large arrays travel beside their message."""

import asyncio
import socket
import threading
from multiprocessing.connection import Connection

import numpy as np
import pytest

from megarl.workers.ipc import Stream, send_arrays

ROUTES = np.random.default_rng(0).integers(0, 300, (3000, 94, 8), np.uint16)


def received(send, count):
    async def receive():
        ours, theirs = socket.socketpair()
        threading.Thread(target=send, args=(Connection(theirs.detach()),)).start()
        stream = await Stream.open(ours)
        try:
            return [await stream.receive() for _ in range(count)]
        finally:
            stream.close()

    return asyncio.run(receive())


def test_arrays_of_any_size_and_layout_arrive_in_order():
    arrays = [ROUTES, ROUTES[:2], ROUTES[:, ::2], ROUTES[:0], ROUTES[5:].T]

    def send(connection):
        for message in (arrays, "after"):
            send_arrays(connection, message)

    first, second = received(send, 2)
    assert all(map(np.array_equal, first, arrays, strict=True)) and first[0].flags.writeable and second == "after"


def test_a_sender_that_dies_within_an_array_is_gone():
    def send(connection):
        whole = connection._send
        connection._send = lambda data: whole(data[:1000]) or len(data) > 1000 and connection.close()
        send_arrays(connection, ROUTES)

    with pytest.raises(EOFError):
        received(send, 1)
