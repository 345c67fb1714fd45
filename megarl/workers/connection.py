"""The port of rank 0: whoever connects must prove that it knows the run's secret, or is refused.

Both ends prove it, and do so before anything is unpickled. Later traffic is not encrypted, except by sealing.py.
"""

from __future__ import annotations

import asyncio
import hmac
import os
import secrets
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass, field

KNOCK_SECONDS = 10.0  # for whoever connects to prove that it knows the secret
# Longer than the watchdog waits for a lost node, so that an outage either restarts the job or costs nothing.
DELIVERY_SECONDS = 90.0
AGENT, RANK_0 = b"agent", b"rank 0"  # which end gives a proof: none can be sent back to the end that gave it


@dataclass(frozen=True)
class Invitation:
    """What it takes to connect to rank 0. It holds the run's secret: only the run's own ranks and agents may see it."""

    addresses: list[str]  # names of rank 0's node, tried one after another
    port: int
    secret: bytes = field(repr=False)

    async def accept(self, number: int) -> socket.socket:
        """Return a connection to rank 0, which knows by the number what it is for. Raises OSError."""
        loop, reasons = asyncio.get_running_loop(), []
        for address in self.addresses:
            try:
                connected = await asyncio.to_thread(socket.create_connection, (address, self.port), KNOCK_SECONDS)
                try:
                    _watch(connected)
                    async with asyncio.timeout(KNOCK_SECONDS):
                        await _prove(connected, self.secret, AGENT, RANK_0)
                        await loop.sock_sendall(connected, struct.pack("!q", number))
                    return connected
                except BaseException:
                    connected.close()
                    raise
            except OSError as error:
                reasons.append(f"{address}:{self.port} ({error or type(error).__name__})")
        raise ConnectionError(f"rank 0 is unreachable at {' or '.join(reasons)}")


class Listener:
    """A port of this process. It admits connections that prove the secret and are expected; it refuses all others and
    reports them through `say`. A slow connection doesn't delay the others."""

    def __init__(self, say: Callable[[str], object]) -> None:
        both = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if both else socket.AF_INET
        self._socket = socket.create_server(("", 0), family=family, backlog=128, dualstack_ipv6=both)
        self._socket.setblocking(False)
        self._say = say
        self._expected: dict[int, asyncio.Future[socket.socket]] = {}
        self._knocking: set[asyncio.Task[None]] = set()
        names = [os.environ.get("MASTER_ADDR", ""), socket.gethostname()]
        port, secret = self._socket.getsockname()[1], secrets.token_bytes(32)
        self.invitation = Invitation([name for name in names if name], port, secret)

    def expect(self, number: int) -> asyncio.Future[socket.socket]:
        """Return a future of the connection with this number."""
        self._expected[number] = asyncio.get_running_loop().create_future()
        return self._expected[number]

    async def listen(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                connected, address = await loop.sock_accept(self._socket)
            except OSError:  # out of file descriptors, or the other end hung up already
                await asyncio.sleep(1)
                continue
            self._knocking.add(task := loop.create_task(self._admit(connected, address[0])))
            task.add_done_callback(self._knocking.discard)

    def close(self) -> None:
        self._socket.close()

    async def _admit(self, connected: socket.socket, address: str) -> None:
        try:
            _watch(connected)
            async with asyncio.timeout(KNOCK_SECONDS):
                await _prove(connected, self.invitation.secret, RANK_0, AGENT)
                (number,) = struct.unpack("!q", await _read(connected, 8))
            expected = self._expected.pop(number, None)
            if expected is None or expected.done():
                raise PermissionError("it is not expected")
        except OSError as error:
            connected.close()
            reason = "the handshake timed out" if isinstance(error, TimeoutError) else error
            self._say(f"refused a connection from {address.removeprefix('::ffff:')}: {reason}")
        else:
            expected.set_result(connected)


async def _prove(connected: socket.socket, secret: bytes, we: bytes, they: bytes) -> None:
    """Prove to the other end that this one knows the secret, and check its proof: each end sends random bytes, and
    answers the other's with an HMAC of both. Raises OSError."""
    ours = secrets.token_bytes(32)
    connected.setblocking(False)
    send = asyncio.get_running_loop().sock_sendall
    await send(connected, ours)
    theirs = await _read(connected, 32)
    await send(connected, hmac.digest(secret, we + theirs + ours, "sha256"))
    if not hmac.compare_digest(await _read(connected, 32), hmac.digest(secret, they + ours + theirs, "sha256")):
        raise PermissionError("it doesn't know the secret of this run")


async def _read(connected: socket.socket, size: int) -> bytes:
    loop, content = asyncio.get_running_loop(), b""
    while len(content) < size:
        if not (more := await loop.sock_recv(connected, size - len(content))):
            raise ConnectionError("the peer closed the connection")
        content += more
    return content


def _watch(connected: socket.socket) -> None:
    """Send small messages at once. While the connection is idle, notice a lost peer within DELIVERY_SECONDS."""
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in ((socket.TCP_KEEPIDLE, 15), (socket.TCP_KEEPINTVL, 5), (socket.TCP_KEEPCNT, 15)):
        connected.setsockopt(socket.IPPROTO_TCP, option, value)


def limit_delivery(connected: socket.socket) -> None:
    """Also drop the connection if sent data isn't acknowledged for DELIVERY_SECONDS.

    Only for an agent's connection, whose messages are small. The limit also applies to a live peer that doesn't read,
    so it would drop an engine that is busy while a large message waits for it.
    """
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(DELIVERY_SECONDS * 1000))
