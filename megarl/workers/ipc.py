"""Messages between processes, over a socket, in an event loop."""

from __future__ import annotations

import asyncio
import os
import pickle
import select
import socket
import struct
import threading
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any

LONG = 0x7FFFFFFF  # bytes; multiprocessing's connections announce longer messages by a longer header
_LARGE_BYTES = 2**18  # of an array that travels outside of its message's pickle
_BUFFERED_BYTES = 2**20  # that a stream reads ahead


@dataclass(frozen=True)
class _WithArrays:
    """A pickled message whose large arrays follow it, each as a message of raw bytes."""

    content: bytes
    arrays: int


def pickle_apart(message: Any) -> tuple[bytes, list[memoryview]]:
    """Return (the pickled message without the contents of its large arrays, those contents, which aren't copied)."""
    arrays: list[memoryview] = []

    def is_in_band(buffer: pickle.PickleBuffer) -> bool:
        is_small = buffer.raw().nbytes < _LARGE_BYTES
        arrays.extend(() if is_small else [buffer.raw()])
        return is_small

    return pickle.dumps(message, protocol=5, buffer_callback=is_in_band), arrays


def send_arrays(connection: Connection, message: Any) -> None:
    """Send a message to a Stream, which receives its large arrays straight into the memory that they keep."""
    content, arrays = pickle_apart(message)
    connection.send_bytes(pickle.dumps(_WithArrays(content, len(arrays))) if arrays else content)
    for array in arrays:
        connection.send_bytes(array)


class Stream:
    """Sends and receives pickled messages in the format of multiprocessing's connections. Open it in an event loop."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._sending = threading.Lock()

    @classmethod
    async def open(cls, connected: socket.socket) -> Stream:
        return cls(*await asyncio.open_connection(sock=connected, limit=_BUFFERED_BYTES))

    def send(self, message: Any) -> None:
        """Send without waiting: the message is kept until the other end takes it. `receive` tells if it is gone."""
        if self._writer.transport.is_closing():  # writing would raise in Python 3.12
            return
        self._writer.writelines(_framed(message))

    def send_now(self, message: Any) -> None:
        """Send from any thread, even while the event loop is blocked. Waits for room; don't mix it with `send`."""
        rest, connected = memoryview(b"".join(_framed(message))), self._writer.get_extra_info("socket")
        with self._sending, suppress(OSError, ValueError):
            while rest:
                try:
                    rest = rest[os.write(connected.fileno(), rest) :]
                except BlockingIOError:
                    _wait_for(connected.fileno(), select.POLLOUT, None)

    def finish(self) -> None:
        """Let the other end's `receive` raise EOFError; it can still send. Needs no event loop."""
        with suppress(OSError):
            self._writer.get_extra_info("socket").shutdown(socket.SHUT_WR)

    def wait_until_gone(self, seconds: float) -> None:
        """Block until the other end has closed the connection, for at most `seconds`. Needs no event loop."""
        with suppress(OSError, ValueError), self._writer.get_extra_info("socket").dup() as connected:
            _wait_for(connected.fileno(), select.POLLRDHUP, max(seconds, 0))

    async def receive(self) -> Any:
        """Return the next message. Raises EOFError if the other end is gone."""
        try:
            message = pickle.loads(await self._reader.readexactly(await self._next_size()))
            if not isinstance(message, _WithArrays):
                return message
            return pickle.loads(message.content, buffers=[await self._next_array() for _ in range(message.arrays)])
        except (asyncio.IncompleteReadError, OSError):
            raise EOFError from None

    async def _next_size(self) -> int:
        (size,) = struct.unpack("!i", await self._reader.readexactly(4))
        return struct.unpack("!Q", await self._reader.readexactly(8))[0] if size == -1 else size

    async def _next_array(self) -> memoryview:
        import numpy as np  # which the message needs anyway; it asks for huge pages, and doesn't zero them

        array, filled = np.empty(await self._next_size(), np.uint8).data, 0
        while filled < len(array):
            if not (piece := await self._reader.read(len(array) - filled)):
                raise EOFError
            array[filled : filled + len(piece)] = piece
            filled += len(piece)
        return array

    def close(self) -> None:
        """Close at once; messages that the other end hasn't taken are lost."""
        self._writer.transport.abort()


def _framed(message: Any) -> tuple[bytes, bytes]:
    content = pickle.dumps(message, protocol=pickle.HIGHEST_PROTOCOL)
    return struct.pack("!i", len(content)) if len(content) <= LONG else struct.pack("!iQ", -1, len(content)), content


def _wait_for(descriptor: int, event: int, seconds: float | None) -> None:
    poll = select.poll()
    poll.register(descriptor, event)
    poll.poll(None if seconds is None else 1000 * seconds)
