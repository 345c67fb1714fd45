"""How the ranks of a run find each other, and on which network interfaces they listen."""

from __future__ import annotations

import math
import os
import socket
import time
import uuid
from datetime import timedelta

import psutil
import torch.distributed as dist

from megarl.runtime.distributed.outcomes import OUTCOMES
from megarl.runtime.distributed.rank import (
    START_SECONDS,
    RanksMissing,
    has_torchrun,
    launched_by_megarl,
    torchrun_store,
)
from megarl.types import UserError

LOOPBACK = "127.0.0.1"  # this machine may be unable to resolve its own name
POLL_SECONDS = 0.02
DATA_CHECK_TIME = timedelta(days=1)  # rank 0 reads and checks all data before it answers the other ranks
# Without an answer for so long, a node is lost. TCP doubles its wait before each retransmission, so a connection may
# need 60 s to recover from an outage of 30.
LOST_SECONDS = 65.0


def on_one_node() -> bool:
    """Return whether all ranks are on this node; False if the launcher doesn't say."""
    ranks = os.environ.get("WORLD_SIZE") or "1"
    return ranks in ("1", os.environ.get("LOCAL_WORLD_SIZE"))


def loopback_interfaces() -> dict[str, str]:
    """Return the environment variables that keep the sockets of gloo and NCCL on loopback."""
    has_loopback = "lo" in (name for _, name in socket.if_nameindex())
    return dict.fromkeys(("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"), "lo") if has_loopback else {}


def listens_beyond_loopback() -> bool:
    """Return whether the ranks' ports, or those of a torchrun that isn't megarl's, are open to other hosts."""
    is_ours = launched_by_megarl() or OUTCOMES in os.environ
    names_interface = any(os.environ.get(name, "lo") != "lo" for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"))
    return not on_one_node() or names_interface or ("TORCHELASTIC_RUN_ID" in os.environ and not is_ours)


def reach_ray_engines() -> None:
    """Keep NCCL off loopback even on one node: the weight sync's group includes workers on other nodes."""
    os.environ.setdefault("NCCL_SOCKET_IFNAME", "^docker,lo")


def connection_limit(seconds: float) -> dict[str, str]:
    """Return the environment variable that limits how long the weight sync's NCCL communicator may connect.

    Meanwhile it can't be aborted. torch reads the variable once, and would wait for 30 minutes.
    """
    name = "TORCH_NCCL_NONBLOCKING_TIMEOUT"
    return {name: os.environ.get(name, str(math.ceil(seconds)))}


def loopback_store(port: int = 0) -> dist.TCPStore:
    """Serve a TCPStore on loopback only. Given just an address, torch would listen on all interfaces.

    Other multi-tenant stores of this process on the same port, such as torchrun's, share its server.
    """
    listener = socket.create_server((LOOPBACK, port))
    port = listener.getsockname()[1]
    return dist.TCPStore(
        LOOPBACK, port, is_master=True, wait_for_workers=False, multi_tenant=True, master_listen_fd=listener.detach()
    )


def init_process_group(backend: str, timeout: timedelta) -> None:
    """Create the default process group from the launcher's environment variables. Raises UserError."""
    if on_one_node():
        for name, value in loopback_interfaces().items():
            os.environ.setdefault(name, value)
    if "RANK" not in os.environ:
        dist.init_process_group(backend, store=dist.HashStore(), rank=0, world_size=1, timeout=timeout)
        return
    rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    store = _connect(rank, size, timeout)
    store.set_timeout(timeout)
    store = fresh_keys(store, rank, size)
    if not on_one_node() and (interface := _interface_between_nodes(store, rank, size)):
        os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)
    dist.init_process_group(backend, store=store, rank=rank, world_size=size, timeout=timeout)


def address_towards(host: str, port: int) -> str:
    """Return this node's address on the route to a host. Nothing is sent."""
    family, kind, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as probe:
        probe.connect(address)
        return probe.getsockname()[0]


def _interface_between_nodes(store: dist.Store, rank: int, size: int) -> str | None:
    """Return the interface that reaches the first node, or on that node the last one. Collective.

    Gloo would take the address of the node's own name, which Debian and Ubuntu resolve to 127.0.1.1.
    """

    def towards(host: str) -> str:
        try:
            return address_towards(host, int(os.environ["MASTER_PORT"])) if host else ""
        except OSError:
            return ""

    own = towards(os.environ["MASTER_ADDR"])
    if rank == size - 1:
        store.set("last_node", own)
    if own.startswith(("127.", "::1")):
        own = towards(store.get("last_node").decode())
    # Gloo binds an interface's first address, so one that has `own` only as a further address won't do.
    return next((name for name, addresses in psutil.net_if_addrs().items() if addresses[0].address == own), None)


def _connect(rank: int, size: int, timeout: timedelta) -> dist.Store:
    """Connect to torchrun's store, or without torchrun to one that rank 0 serves."""
    address, port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    if has_torchrun():
        if store := torchrun_store(START_SECONDS):
            return store
        raise RanksMissing(f"torchrun has ended on {address}; its output says why")
    if rank:
        return dist.TCPStore(LOOPBACK if on_one_node() else address, port, timeout=DATA_CHECK_TIME)
    try:
        if on_one_node():
            return loopback_store(port)
        return dist.TCPStore(address, port, is_master=True, timeout=timeout, wait_for_workers=False, multi_tenant=True)
    except (OSError, dist.DistNetworkError):
        raise UserError(f"MASTER_PORT={port} can't be opened on this node (taken?); set another") from None


def fresh_keys(store: dist.Store, rank: int, size: int) -> dist.Store:
    """Return a part of `store` that no earlier attempt has written to. Collective.

    torchrun keeps its store when it restarts the ranks, with the dead ranks' addresses in it. Its restart count can't
    be the prefix, as it may differ between nodes. So each rank draws a new ticket, which rank 0 answers with a prefix.
    """
    if rank:
        answer = f"megarl/ticket/{store.add('megarl/tickets', 1)}"
        store.wait([answer], DATA_CHECK_TIME)
        fresh = dist.PrefixStore(store.get(answer).decode(), store)
        fresh.add("joined", 1)
        return fresh
    prefix, answered = uuid.uuid4().hex, 0
    fresh = dist.PrefixStore(prefix, store)
    deadline = time.monotonic() + store.timeout.total_seconds()  # type: ignore[attr-defined]  # not in torch's stubs
    while (joined := fresh.add("joined", 0)) < size - 1:
        if time.monotonic() > deadline:
            raise RanksMissing(
                f"only {joined + 1} of WORLD_SIZE={size} ranks have started; check the other ranks' output"
            )
        drawn = store.add("megarl/tickets", 0)
        for ticket in range(answered + 1, drawn + 1):
            store.set(f"megarl/ticket/{ticket}", prefix)
        answered = drawn
        time.sleep(POLL_SECONDS)
    return fresh
