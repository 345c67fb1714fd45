"""The policy for I/O errors: retry those that may be transient, then fail in a way that a launcher restarts.

Such an error is neither a user's mistake nor proof that a file is damaged or absent. guarded_folders.py applies the
policy to every call on a path in the run folder; `with_retries` applies it to an operation of several calls.
"""

from __future__ import annotations

import errno
import math
import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypeVar

from megarl.runtime.messages.log import CORRECTED
from megarl.runtime.messages.terminal import warn
from megarl.runtime.phases import report_progress

T = TypeVar("T")
RETRY_SECONDS = 120.0
FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS = 0.1, 10.0
# What disks and the clients of NFS, Lustre and FUSE return during a failover or a network outage.
TRANSIENT = frozenset(
    getattr(errno, name)
    for name in (
        *("EIO", "ESTALE", "ETIMEDOUT", "EREMOTEIO", "ECOMM", "ENOLINK", "ESHUTDOWN", "ENOTCONN"),
        *("ECONNABORTED", "ECONNRESET", "EHOSTDOWN", "EHOSTUNREACH", "ENETDOWN", "ENETUNREACH"),
    )
)
_thread = threading.local()  # `tries`: within `best_effort`
_gave_up = -math.inf  # when this process last did; the clean-up that follows doesn't wait again


class StorageError(RuntimeError):
    """A file operation kept failing. It is not an OSError, so that no handler takes it for a missing or bad file."""


def is_transient(error: BaseException) -> bool:
    return error_number(error) in TRANSIENT


def error_number(error: BaseException) -> int | None:
    """Return the system's error number, also if a library's message only quotes it."""
    if isinstance(error, OSError) and error.errno:
        return error.errno
    quoted = re.search(r"(?:os error |\[?[Ee]rrno:? )(\d+)", str(error))
    return int(quoted[1]) if quoted else None


def with_retries(operation: Callable[[], T], path: Path | str, advice: str = "") -> T:
    """Return the result of an idempotent operation on `path`, and repeat it after transient errors.

    Raises StorageError, with the `advice`, once it has failed for RETRY_SECONDS.
    """
    global _gave_up
    if tries := getattr(_thread, "tries", 0):
        for _ in range(tries - 1):
            with suppress(OSError):
                return operation()
        return operation()
    deadline, pause = None, FIRST_PAUSE_SECONDS
    while True:
        try:
            return operation()
        except Exception as error:
            if isinstance(error, StorageError) or not is_transient(error):
                raise
            failure = f"{getattr(error, 'filename', None) or path}: {os.strerror(error_number(error) or errno.EIO)}"
        now = time.monotonic()
        if deadline is None and now - _gave_up > RETRY_SECONDS:
            deadline = now + RETRY_SECONDS
            warn(CORRECTED, f"{failure}; retrying for up to {RETRY_SECONDS:.0f} s")
        if deadline is None or deadline <= now:
            _gave_up = now if deadline else _gave_up
            raise StorageError(f"{failure}, for {RETRY_SECONDS:.0f} s; check the file system, then resume{advice}")
        report_progress()
        time.sleep(min(pause, deadline - now))
        pause = min(2 * pause, LONGEST_PAUSE_SECONDS)


@contextmanager
def best_effort(tries: int = 1) -> Iterator[None]:
    """Leave the block at an I/O error, without waiting: for records and clean-ups that a run can do without.

    An operation that would be retried gets so many `tries`, without a pause.
    """
    before, _thread.tries = getattr(_thread, "tries", 0), tries
    try:
        with suppress(OSError):
            yield
    finally:
        _thread.tries = before


def read_bytes(file: Path) -> bytes:
    return with_retries(file.read_bytes, file)


def append(file: Path, content: bytes) -> None:
    """Append to a file and flush it to disk. A retry first removes what the failed write has left."""
    size = with_retries(lambda: file.stat().st_size if file.exists() else 0, file)

    def write() -> None:
        with file.open("ab") as opened:
            if opened.tell() > size:
                opened.truncate(size)
            opened.write(content)
            opened.flush()
            os.fsync(opened.fileno())

    with_retries(write, file)
