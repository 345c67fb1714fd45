"""A connection from every rank to rank 0, for the watchdog: heartbeats, requests for stack traces, and lost nodes.

A node's kernel acknowledges heartbeats however busy or stuck its processes are. So a connection that times out means
that the node or its link is gone, and never that a rank is slow. Nothing here uses the file system.

TCP doubles its wait before each retransmission, so one connection could take two short outages for a long one. A rank
therefore replaces a connection that retransmits by a new one, as soon as the link is back.
"""

from __future__ import annotations

import errno
import faulthandler
import hmac
import json
import os
import secrets
import socket
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

import torch.distributed as dist

from megarl.runtime.distributed.rendezvous import LOOPBACK, LOST_SECONDS, on_one_node
from megarl.runtime.memfd import memfd_create

KEY = "megarl/heartbeats"  # in the ranks' store: where rank 0 listens
CONNECT_SECONDS = 10.0
HELLO_BYTES = 1024
RECONNECT_SECONDS = 2.0
STALLED_RETRANSMISSIONS = 4  # take about 3 s
UNANSWERED = (errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN)


class Loss(NamedTuple):
    """A rank's connection has ended without its goodbye."""

    rank: int
    host: str
    timed_out: bool  # else its process has ended


@dataclass(eq=False)
class _Peer:
    connection: socket.socket
    rank: int | None = None  # until it has shown the token
    host: str = ""
    received: bytes = b""
    unsent: bytes = b""


def stacks() -> str:
    """Return the stack traces of this process's threads."""
    with open(memfd_create("stacks"), "w+", errors="replace") as file:
        faulthandler.dump_traceback(file, all_threads=True)
        file.seek(0)
        return file.read()


class Heartbeats:
    """One rank's connections. Messages are lines of JSON; an empty line is a heartbeat. Use it from one thread."""

    def __init__(self, rank: int, ranks: int) -> None:
        self.heard = time.monotonic()  # when another rank last sent anything
        self.stacks: dict[int, str] = {}  # of the ranks that have answered `ask_for_stacks`
        self.loss: Loss | None = None  # the first
        self._rank, self._token = rank, secrets.token_hex(16)
        self._peers: set[_Peer] = set()
        self._listener: socket.socket | None = None
        self._reached: list[_Peer] = []  # by the thread that connects
        self._replaced: list[_Peer] = []  # kept open, since rank 0 would take their end for that of this process
        self._closed = threading.Event()
        if ranks > 1 and (world := dist.group.WORLD) is not None:
            store = world.get_group_store()
            if rank == 0:
                self._listen(store)
            else:  # the store is on the first node, and may block for ever
                threading.Thread(target=self._connect, args=[store], name="watchdog", daemon=True).start()

    def beat(self) -> None:
        """Send a heartbeat, and handle what has arrived. Doesn't block."""
        self._admit()
        for peer in sorted(self._peers, key=lambda peer: peer.rank is not None):  # new ones first
            if peer not in self._peers:  # it has just been replaced
                continue
            peer.unsent = peer.unsent or b"\n"
            try:
                with suppress(BlockingIOError):
                    while self._receive(peer):
                        pass
                    self._drop(peer)
                    continue
                with suppress(BlockingIOError):
                    peer.unsent = peer.unsent[peer.connection.send(peer.unsent) :]
            except OSError as error:
                if peer.rank is not None and not self.loss:
                    self.loss = Loss(peer.rank, peer.host, error.errno in UNANSWERED)
                self._drop(peer)

    def ask_for_stacks(self) -> None:
        for peer in self._peers:
            peer.unsent += _line(ask=True)

    def close(self) -> None:
        self._closed.set()
        self.beat()  # closing a socket with unread data would reset it, and discard the goodbye
        for peer in [*self._peers]:
            with suppress(OSError):
                peer.connection.send(peer.unsent + _line(goodbye=True))
            self._drop(peer)
        for peer in self._replaced:
            peer.connection.close()
        if self._listener:
            self._listener.close()

    def _drop(self, peer: _Peer) -> None:
        self._peers.remove(peer)
        peer.connection.close()

    def _listen(self, store: dist.Store) -> None:
        if on_one_node():
            self._listener, hosts = socket.create_server((LOOPBACK, 0), backlog=4096), [LOOPBACK]
        else:
            both = socket.has_dualstack_ipv6()
            family = socket.AF_INET6 if both else socket.AF_INET
            self._listener = socket.create_server(("", 0), family=family, backlog=4096, dualstack_ipv6=both)
            hosts = [os.environ.get("MASTER_ADDR", LOOPBACK), socket.gethostname()]
        self._listener.setblocking(False)
        store.set(KEY, json.dumps([hosts, self._listener.getsockname()[1], self._token]))

    def _connect(self, store: dist.Store) -> None:
        while not self._closed.wait(0.2):
            with suppress(RuntimeError):
                hosts, port, token = json.loads(store.get(KEY)) if store.check([KEY]) else ([], 0, "")
                for host in hosts:
                    with suppress(OSError):  # it may be the port of an earlier run in these processes
                        connection = socket.create_connection((host, port), CONNECT_SECONDS)
                        hello = _line(token=token, rank=self._rank, host=socket.gethostname())
                        self._reached.append(_Peer(connection, 0, host, unsent=hello))
                        return self._keep_connected(connection, (host, port), hello)

    def _keep_connected(self, connection: socket.socket, address: tuple[str, int], hello: bytes) -> None:
        """Connect again whenever the connection has stalled, until it is closed."""
        is_stalled = False
        while not self._closed.wait(1) and connection.fileno() >= 0:
            with suppress(OSError):
                if is_stalled := is_stalled or _retransmissions(connection) >= STALLED_RETRANSMISSIONS:
                    connection, is_stalled = socket.create_connection(address, RECONNECT_SECONDS), False
                    self._reached.append(_Peer(connection, 0, address[0], unsent=hello))

    def _admit(self) -> None:
        with suppress(OSError):
            while self._listener:
                self._reached.append(_Peer(self._listener.accept()[0]))
        while self._reached:
            peer = self._reached.pop()
            peer.connection.setblocking(False)
            peer.connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(LOST_SECONDS * 1000))
            if self._rank:
                self._replaced += self._peers
                self._peers.clear()
            self._peers.add(peer)

    def _receive(self, peer: _Peer) -> bool:
        """Handle what one read gives; return whether to keep the connection. Raises OSError, also for no data."""
        if not (data := peer.connection.recv(1 << 16)):
            raise ConnectionResetError
        *lines, peer.received = (peer.received + data).split(b"\n")
        for line in filter(None, lines):
            try:
                message = dict(json.loads(line))
            except (ValueError, TypeError):
                return False
            if peer.rank is None:
                if not hmac.compare_digest(str(message.get("token")).encode(), self._token.encode()):
                    return False
                for earlier in [other for other in self._peers if other.rank == message["rank"]]:
                    self._drop(earlier)
                peer.rank, peer.host = message["rank"], message["host"]
            elif "goodbye" in message:
                return False
            elif "ask" in message:
                peer.unsent += _line(stacks=stacks())
            else:
                self.stacks[peer.rank] = message["stacks"]
        self.heard = time.monotonic()
        return peer.rank is not None or len(peer.received) < HELLO_BYTES


def _retransmissions(connection: socket.socket) -> int:
    """Return how often the oldest unacknowledged segment has been sent again: tcpi_retransmits of Linux's tcp_info."""
    return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 8)[2]


def _line(**message: object) -> bytes:
    return json.dumps(message).encode() + b"\n"
