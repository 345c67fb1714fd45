"""Which nodes run each attempt of a launch: a rendezvous on a store that the first node serves.

Every attempt has a rendezvous of its own, so a lost node never has to leave one. Nodes are ordered by their number.
Anyone who reaches the store can write to it, so it holds only JSON; torch's elastic rendezvous unpickles its state.
"""

import json
import socket
import time
import uuid
from collections.abc import Callable
from concurrent.futures import wait
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

from torch.distributed import TCPStore
from torch.distributed.elastic.utils.distributed import get_free_port

from megarl.runtime.distributed.rendezvous import LOST_SECONDS
from megarl.runtime.storage.json_lines import intact_records
from megarl.runtime.threads import in_thread, within

HEARTBEAT_SECONDS = 2
FOR_EVER = timedelta(days=20)  # torch's own limit would end a spare's wait
LONGEST_TICK = 3.0
STUCK_SECONDS = 300.0  # for one request, although new connections work; TCP retransmits at least every 120 s


class Unreachable(ConnectionError):
    """The first node's store has closed the connection, or hasn't answered for LOST_SECONDS."""


class Stopwatch:
    """Counts the time in which this process runs and reads it: not a suspended job's, nor a blocked thread's."""

    def __init__(self) -> None:
        self._seconds, self._read = 0.0, time.monotonic()

    @property
    def seconds(self) -> float:
        now = time.monotonic()
        self._seconds, self._read = self._seconds + min(now - self._read, LONGEST_TICK), now
        return self._seconds


class ControlStore:
    """The first node's store, with JSON values. Every method raises Unreachable instead of blocking for ever."""

    def __init__(self, host: str, port: int, node: int = 0) -> None:
        """Any `node` but the first keeps up a pulse."""
        self._where, self._since_pulse, self._is_given_up = (host, port), Stopwatch(), False
        self._store = self.ask(self.connect)
        if node:
            in_thread(lambda: self._pulse(node), "pulse")

    def _pulse(self, node: int) -> None:
        """Show that this node is alive, on a new connection whenever the last is late.

        TCP doubles its wait before each retransmission, so an old connection takes two short outages for one long one.
        """
        store: TCPStore | None = None

        def beat(earlier: TCPStore | None) -> TCPStore | None:
            with suppress(RuntimeError):
                if connected := earlier or (self.connect() if is_listening(*self._where) else None):
                    connected.set(f"pulse/{node}", json.dumps(time.monotonic()))
                    connected.check(["order"])  # unlike `set`, it waits for an answer
                    return connected
            return None

        while not self._is_given_up:
            if (store := within(LONGEST_TICK, partial(beat, store), otherwise=None)) is not None:
                self._since_pulse = Stopwatch()
            time.sleep(HEARTBEAT_SECONDS)

    def connect(self) -> TCPStore:
        """Return a connection of its own: a call that waits for a key blocks all others on the same."""
        store = TCPStore(*self._where, is_master=False, timeout=timedelta(seconds=LOST_SECONDS))
        store.set_timeout(FOR_EVER)
        return store

    def get(self, key: str) -> Any:
        """Return the key's last value; None if it has none."""
        return next(reversed(self.values(key)), None)

    def values(self, key: str) -> list[Any]:
        """Return all that was appended to the key, in one order for all nodes. What isn't JSON is not from a node."""
        content = self.ask(lambda: self._store.get(key) if self._store.check([key]) else b"")
        return intact_records(content.splitlines())

    def set(self, key: str, value: object) -> None:
        self.ask(lambda: self._store.set(key, json.dumps(value)))

    def append(self, key: str, value: object) -> None:
        line = f"\n{json.dumps(value)}"
        self.ask(lambda: self._store.append(key, line))  # type: ignore[attr-defined]  # not in torch's stubs

    def ask[T](self, call: Callable[[], T]) -> T:
        answer, waited = in_thread(call), Stopwatch()
        while not wait([answer], 1).done:
            if min(seconds := waited.seconds, self._since_pulse.seconds) > LOST_SECONDS or seconds > STUCK_SECONDS:
                self._is_given_up = True
                raise Unreachable(f"{self._where[0]} has been unreachable for {LOST_SECONDS:.0f} s")
        try:
            return answer.result()
        except RuntimeError:
            self._is_given_up = True
            raise Unreachable(f"the launcher on {self._where[0]} has ended") from None


class Place(NamedTuple):
    """A node's part in an attempt."""

    node_rank: int
    port: int  # free on the first node, for the store of the attempt's ranks


class Round:
    """The rendezvous of one attempt, as node number `node` sees it. `look` brings its attributes up to date."""

    def __init__(self, control_store: ControlStore, name: str, nodes: int, node: int) -> None:
        self._store, self._name, self._nodes, self._node = control_store, name, nodes, node
        self._entry = [node, uuid.uuid4().hex]  # two nodes may have been given one number
        self._entries: list[Any] = []  # of the nodes that have joined, up to `nodes` of them
        self._wants_place = False
        self._port: int | None = None
        self._heard: dict[int, tuple[object, Stopwatch]] = {}  # each member's last pulse, and the time since

    @property
    def members(self) -> list[int]:
        return [node for node, _ in self._entries]

    @property
    def is_complete(self) -> bool:
        return len(self._entries) == self._nodes

    def join(self) -> None:
        """Ask for a place, with the next `look`. A node that comes too late waits as a spare."""
        self._wants_place = True

    def place(self) -> Place | None:
        """Return this node's, once all members have joined."""
        if self._port is None or self._entry not in self._entries:
            return None
        return Place(self._entries.index(self._entry), self._port)

    def look(self) -> Round:
        entries = self._store.values(f"{self._name}/members")
        if self._wants_place and self._entry not in entries:
            self._store.append(f"{self._name}/members", self._entry)
        if not self.is_complete:
            self._entries = sorted(entries[: self._nodes])
        if self.is_complete and self._node:
            self._port = self._port or self._store.get(f"{self._name}/port")
        elif self.is_complete:
            self._port = self._port or get_free_port()
            self._store.set(f"{self._name}/port", self._port)
            for number in self.members:
                pulse = self._store.get(f"pulse/{number}")
                if number not in self._heard or self._heard[number][0] != pulse:
                    self._heard[number] = pulse, Stopwatch()
        return self

    def lost(self) -> list[int]:
        """On the first node, return the members whose pulse hasn't changed for too long, by this node's clock alone."""
        limit = LOST_SECONDS + HEARTBEAT_SECONDS
        return [node for node, (_, since) in self._heard.items() if since.seconds > limit and node != self._node]


def is_listening(host: str, port: int) -> bool | None:
    """Return None if the host doesn't answer at all."""
    try:
        socket.create_connection((host, port), LONGEST_TICK).close()
    except ConnectionRefusedError:
        return False
    except OSError:
        return None
    return True


def own_address(master_addr: str) -> str:
    """Return MASTER_ADDR if it is this node's. A proxy's, such as a Kubernetes Service's, forwards only MASTER_PORT."""
    with suppress(OSError):
        try:
            socket.create_server((socket.gethostbyname(master_addr), 0)).close()
        except socket.gaierror:  # IPv6
            pass
        except OSError:
            return socket.gethostbyname(socket.gethostname())
    return master_addr
