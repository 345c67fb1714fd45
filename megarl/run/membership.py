"""Which nodes run each attempt of a launch: torchrun's elastic rendezvous, on a store that the first node serves.

Every attempt has a rendezvous of its own, so a lost node never has to leave one. Nodes are ordered by their number.
"""

from __future__ import annotations

import json
import os
import pickle
import socket
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple, TypeVar

from torch.distributed import TCPStore
from torch.distributed.elastic.rendezvous import RendezvousError, RendezvousInfo
from torch.distributed.elastic.rendezvous.c10d_rendezvous_backend import C10dRendezvousBackend
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import DynamicRendezvousHandler, RendezvousTimeout

from megarl.runtime.distributed.rendezvous import LOST_SECONDS
from megarl.runtime.threads import in_thread, within

T = TypeVar("T")
HEARTBEAT_SECONDS = 2
FOR_EVER = timedelta(days=20)  # torch's own limits would compare the clocks of different nodes, or end a spare's wait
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
                    connected.add(f"pulse/{node}", 1)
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
        """Return None if it isn't set."""
        return self.ask(lambda: json.loads(self._store.get(key)) if self._store.check([key]) else None)

    def set(self, key: str, value: object) -> None:
        self.ask(lambda: self._store.set(key, json.dumps(value)))

    def add(self, key: str, amount: int) -> int:
        return self.ask(lambda: self._store.add(key, amount))

    def ask(self, call: Callable[[], T]) -> T:
        answer, waited = in_thread(call), Stopwatch()
        while not wait([answer], 1).done:
            if min(seconds := waited.seconds, self._since_pulse.seconds) > LOST_SECONDS or seconds > STUCK_SECONDS:
                self._is_given_up = True
                raise Unreachable(f"{self._where[0]} has been unreachable for {LOST_SECONDS:.0f} s")
        try:
            return answer.result()
        except (RuntimeError, RendezvousError):
            self._is_given_up = True
            raise Unreachable(f"the launcher on {self._where[0]} has ended") from None


class Place(NamedTuple):
    """A node's part in an attempt."""

    node_rank: int
    port: int  # free on the first node, for the store of the attempt's ranks


class Round:
    """The rendezvous of one attempt, as node number `node` sees it. `look` brings its attributes up to date."""

    def __init__(self, control_store: ControlStore, attempt: int, nodes: int, node: int) -> None:
        self.members: list[int] = []  # the nodes that have joined, up to `nodes` of them
        self._control_store, self._name, self._nodes, self._node = control_store, f"attempt_{attempt}", nodes, node
        self._backend = control_store.ask(lambda: C10dRendezvousBackend(control_store.connect(), self._name))
        self._joining: Future[RendezvousInfo] | None = None
        self._heard: dict[int, tuple[object, Stopwatch]] = {}  # each member's last heartbeat, and the time since

    @property
    def is_complete(self) -> bool:
        return len(self.members) == self._nodes

    def join(self) -> None:
        """Ask for a place. A node that comes too late waits as a spare."""
        os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"  # the attempt's own agent serves the ranks' store
        store = self._control_store.ask(self._control_store.connect)
        self._handler = DynamicRendezvousHandler.from_backend(
            self._name,
            store,
            self._backend,
            self._nodes,
            self._nodes,
            local_addr=f"{self._node:06d}",  # torch sorts the nodes by this
            timeout=RendezvousTimeout(join=FOR_EVER),
            keep_alive_interval=HEARTBEAT_SECONDS,
            keep_alive_max_attempt=int(FOR_EVER.total_seconds()) * 1000,
        )
        self._joining = in_thread(self._handler.next_rendezvous)

    def place(self) -> Place | None:
        """Return this node's, once all members have joined."""
        if not self._joining or not self._joining.done() or self._joining.exception():
            return None
        joined = self._joining.result()
        assert joined.bootstrap_store_info
        return Place(joined.rank, joined.bootstrap_store_info.master_port)

    def look(self) -> Round:
        if stored := self._control_store.ask(self._backend.get_state):
            state = pickle.loads(stored[0])  # as torch's own handler does
            self.members = sorted(int(member.addr) for member in state.participants)
            for member in state.participants:
                number = int(member.addr)
                heartbeat = state.last_heartbeats.get(member), self._control_store.add(f"pulse/{number}", 0)
                if number not in self._heard or self._heard[number][0] != heartbeat:
                    self._heard[number] = heartbeat, Stopwatch()
        return self

    def lost(self) -> list[int]:
        """Return the other members whose heartbeat hasn't changed for too long, by this node's clock alone."""
        limit = LOST_SECONDS + HEARTBEAT_SECONDS
        return [node for node, (_, since) in self._heard.items() if since.seconds > limit and node != self._node]

    def close(self) -> None:
        """End this node's heartbeats and every node's wait for a place. Call it only when the attempt is over."""
        if self._joining:
            in_thread(self._handler.shutdown)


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
