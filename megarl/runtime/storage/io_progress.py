"""Progress of reads and writes that grow with bytes, so that the watchdog tells a slow disk from a hung one."""

from __future__ import annotations

import errno
import os
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from megarl.runtime.phases import LOOK_SECONDS, report_progress
from megarl.runtime.storage.io_errors import best_effort, with_retries

FIRST_BYTES = 1 << 17
QUICK_SECONDS = 2.0
_NO_FSYNC = (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP)  # as for folders on some FUSE and SMB mounts


class Pace:
    """The bytes to read or flush in one system call, which shows no progress: a few seconds' worth."""

    def __init__(self, most: int) -> None:
        self.size, self._most = min(FIRST_BYTES, most), most

    @contextmanager
    def timed(self) -> Iterator[None]:
        began = time.monotonic()
        yield
        took = time.monotonic() - began
        if took < QUICK_SECONDS:
            self.size = min(2 * self.size, self._most)
        elif took > 4 * QUICK_SECONDS:
            self.size = max(self.size // 2, 1)


def fsync(path: Path) -> None:
    """Flush a file or a folder. Only a folder's flush is retried: after a file's has failed, the kernel may have
    dropped the data, and would report success."""
    if path.is_dir():
        with suppress(PermissionError):  # a folder that may be written to, but not read
            with_retries(lambda: _fsync(path), path)
    else:
        _fsync(path)


def _fsync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in _NO_FSYNC:
            raise OSError(error.errno, error.strerror, str(path)) from None
    finally:
        os.close(descriptor)


def footprint(files: Iterable[Path]) -> list[tuple[int, ...]]:
    """Return something that changes whenever these files are written to, also if their size was set beforehand."""
    found: list[tuple[int, ...]] = []
    with best_effort():  # the folder is gone
        for file in files:
            with suppress(OSError):
                status = file.stat()
                found.append((status.st_size, status.st_blocks, status.st_mtime_ns))
    return found


@contextmanager
def writes_are_progress(folder: Path) -> Iterator[None]:
    """Within the block, record progress whenever a file in the folder changes: for writers that report none."""
    ended = threading.Event()

    def look() -> None:
        before = None
        while not ended.wait(LOOK_SECONDS):
            if (now := footprint(folder.glob("*"))) != before:
                report_progress()
            before = now

    threading.Thread(target=look, name="writes", daemon=True).start()
    try:
        yield
    finally:
        ended.set()
