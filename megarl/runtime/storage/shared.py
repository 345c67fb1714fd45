"""Reading what another node has written to a shared file system.

An NFS client caches names, missing names and attributes for up to a minute. Opening a folder makes it ask the server
whether that folder has changed. Other clients, such as FUSE mounts, may only forget with time.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from megarl.runtime.storage.io_errors import best_effort

CACHE_SECONDS = 75.0  # NFS's acdirmax and acregmax are 60 s by default
POLL_SECONDS = 0.1


def refresh(path: Path) -> Path:
    """Have this node revalidate what it has cached of the names on the way to `path`; return `path`."""
    for folder in reversed(path.absolute().parents):
        with best_effort(), os.scandir(folder) as entries:
            next(entries, None)
    return path


def await_seen(path: Path, is_seen: Callable[[], bool], seconds: float = CACHE_SECONDS) -> bool:
    """Wait until `is_seen` finds what another node has written at `path`; return whether it does within `seconds`."""
    deadline = time.monotonic() + seconds
    while True:
        with suppress(OSError):
            if is_seen():
                return True
        is_last = time.monotonic() > deadline
        with suppress(OSError):
            refresh(path)
            if is_seen():
                return True
        if is_last:
            return False
        time.sleep(POLL_SECONDS)


def listing(folder: Path) -> dict[Path, int | None]:
    """Return what this node sees of a folder, for `catch_up` on the others: each file's size, and None for folders."""
    found: dict[Path, int | None] = {}
    for path in (refresh(folder), *folder.rglob("*")):
        with suppress(OSError):
            found[path] = _size(path)
    return found


def catch_up(seen: Mapping[Path, int | None]) -> None:
    """Wait until this node sees another's `listing`, or no cache can explain the difference."""
    deadline = time.monotonic() + CACHE_SECONDS
    for path, size in seen.items():
        await_seen(path, partial(_has_size, path, size), deadline - time.monotonic())


def _has_size(path: Path, size: int | None) -> bool:
    return _size(path) == size


def _size(path: Path) -> int | None:
    return None if path.is_dir() else path.stat().st_size
