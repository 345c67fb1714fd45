"""What NCCL would find when it looks for an RDMA network: adapters, its network plugin, memory that may be pinned."""

from __future__ import annotations

import ctypes
import math
import os
import re
import resource
from contextlib import suppress
from pathlib import Path

CAP_IPC_LOCK = 14


def verbs_devices() -> list[str]:
    """Return the adapters that libibverbs can open. Raises OSError if the library is missing."""
    verbs, count = ctypes.CDLL("libibverbs.so.1"), ctypes.c_int(0)
    verbs.ibv_get_device_list.restype = ctypes.POINTER(ctypes.c_void_p)
    verbs.ibv_get_device_name.restype = ctypes.c_char_p
    verbs.ibv_open_device.restype = ctypes.c_void_p
    if not (devices := verbs.ibv_get_device_list(ctypes.byref(count))):
        return []
    names = []
    for device in map(ctypes.c_void_p, devices[: count.value]):
        if context := verbs.ibv_open_device(device):
            names.append(verbs.ibv_get_device_name(device).decode())
            verbs.ibv_close_device(ctypes.c_void_p(context))
    verbs.ibv_free_device_list(devices)
    return names


def nccl_plugin() -> str | None:
    """Return the network plugin that NCCL would load, such as AWS's for EFA."""
    names = os.environ.get("NCCL_NET_PLUGIN") or "libnccl-net.so"
    if names.lower() == "none":
        return None
    for name in names.split(","):
        for library in (name, f"libnccl-net-{name}.so"):
            with suppress(OSError):
                ctypes.CDLL(library, os.RTLD_LAZY)
                return library
    return None


def is_selected(adapter: str, port: str) -> bool:
    """Return whether NCCL_IB_HCA lets NCCL use this port.

    It lists prefixes of adapters, each with an optional `:port`; a leading ^ excludes them, and = makes them names.
    """
    text = os.environ.get("NCCL_IB_HCA", "")
    excludes, text = text.startswith("^"), text.removeprefix("^")
    exact, text = text.startswith("="), text.removeprefix("=")
    entries = [entry.split(":") for entry in text.split(",") if entry]
    listed = not entries or any(
        (adapter == name if exact else adapter.startswith(name)) and ports[:1] in ([], [port])
        for name, *ports in entries
    )
    return listed != excludes


def pinnable_bytes() -> float:
    """Return how much memory this process may pin, which RDMA does with every buffer."""
    limit, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    capabilities = re.search(r"CapEff:\s*(\w+)", Path("/proc/self/status").read_text())
    if limit == resource.RLIM_INFINITY or (capabilities and int(capabilities[1], 16) >> CAP_IPC_LOCK & 1):
        return math.inf
    return limit
