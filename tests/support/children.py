"""The processes that the tests' own process has started."""

import contextlib

import psutil


def children_running(module: str) -> list[psutil.Process]:
    """Those with this text in their command. Earlier tests' children may be zombies, or end while they are read."""
    found = []
    for child in psutil.Process().children():
        with contextlib.suppress(psutil.NoSuchProcess):  # ZombieProcess is one
            found += [child] if module in " ".join(child.cmdline()) else []
    return found
