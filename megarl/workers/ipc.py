"""Messages between processes, over a socket, in an event loop."""

from __future__ import annotations

import asyncio
import pickle
import socket
import struct
from typing import Any

LONG = 0x7FFFFFFF  # bytes; multiprocessing's connections announce longer messages by a longer header


class Stream:
    """Sends and receives pickled messages in the format of multiprocessing's connections. Open it in an event loop."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    @classmethod
    async def open(cls, connected: socket.socket) -> Stream:
        return cls(*await asyncio.open_connection(sock=connected))

    def send(self, message: Any) -> None:
        """Send without waiting: the message is kept until the other end takes it. `receive` tells if it is gone."""
        if self._writer.transport.is_closing():  # writing would raise in Python 3.12
            return
        content = pickle.dumps(message, protocol=pickle.HIGHEST_PROTOCOL)
        header = struct.pack("!i", len(content)) if len(content) <= LONG else struct.pack("!iQ", -1, len(content))
        self._writer.writelines((header, content))

    async def receive(self) -> Any:
        """Return the next message. Raises EOFError if the other end is gone."""
        try:
            (size,) = struct.unpack("!i", await self._reader.readexactly(4))
            if size == -1:
                (size,) = struct.unpack("!Q", await self._reader.readexactly(8))
            return pickle.loads(await self._reader.readexactly(size))
        except (asyncio.IncompleteReadError, OSError):
            raise EOFError from None

    def close(self) -> None:
        """Close at once; messages that the other end hasn't taken are lost."""
        self._writer.transport.abort()
