"""Files on disk: fingerprints of their contents, locks on folders, and the system's errors as one-line messages."""

from __future__ import annotations

import argparse
import errno
import fcntl
import hashlib
import json
import os
import re
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

from megarl.runtime.messages.secrets import redacted
from megarl.runtime.storage.guarded_folders import guard
from megarl.runtime.storage.holders import this_process
from megarl.runtime.storage.io_errors import StorageError, error_number, is_transient, with_retries
from megarl.runtime.storage.lease import LEASE, accounts_for_flock, leased, live_holder
from megarl.runtime.storage.outputs import publish, scratch, without_scratch
from megarl.runtime.storage.private_inputs import count_as_input
from megarl.runtime.storage.shared import refresh
from megarl.runtime.storage.urls import NOT_LOCAL, URL
from megarl.types import UserError

GIT_LFS = b"version https://git-lfs.github.com/spec/"
BLOCK, BLOCKS = 1 << 20, 64  # a larger file's fingerprint reads this many bytes at this many places
NO_LOCKS = (errno.ENOSYS, errno.EOPNOTSUPP, errno.ENOLCK)
# Errors by which the system refuses something whatever the program does, and what helps.
REFUSALS = {
    errno.ENOSPC: "free some space",
    errno.EDQUOT: "free some of your quota",
    errno.EFBIG: "raise the limit of a file's size (ulimit -f)",
    errno.EROFS: "use a writable path",
    errno.EACCES: "check its permissions, or use another path",
    errno.EPERM: "check its permissions, or use another path",
    errno.EMFILE: "raise the limit of open files (ulimit -n)",
    errno.ENFILE: "close other programs: the system's open-file limit is reached",
    errno.EIO: "check the disk",
    errno.ELOOP: "check its symlinks",
    errno.ENAMETOOLONG: "use a shorter name",
    errno.ESTALE: "check the network file system",
    errno.ENOMEM: "free some memory",
}
COMMON = (errno.EACCES, errno.EPERM, errno.ENOMEM)  # programs often ignore these: not the cause of a later error
# Messages of torch's and Megatron's writers, which lose the system's error.
_WRITERS = re.compile(r"inline_container|unexpected pos \d+ vs \d+|caught while starting worker \d+")


class NotWritten(RuntimeError):
    """The output of a run could not be saved; the message says why."""


class NotLocal(UserError, argparse.ArgumentTypeError):
    """A URL where a path is expected, which would become a local folder such as s3:. argparse shows its message."""


def path(text: str) -> Path:
    """Return a path given on the command line; ~ is the home folder. If it exists, it counts as an input."""
    if URL.match(text):
        raise NotLocal(f"{redacted(text)}: {NOT_LOCAL}")
    count_as_input(expanded := Path(text).expanduser())
    return expanded


def write_whole(path: Path, text: str) -> None:
    """Replace a file atomically: it holds the old or the new text, even if this process or the machine crashes."""

    def write(new: Path) -> None:
        new.write_text(text, encoding="utf-8")
        publish(new, path, replace=True)

    with scratch(path.parent, path.name) as folder:
        with_retries(lambda: write(folder / path.name), path)


def sha256(path: Path) -> str:
    """Return the hash of the file's bytes. Raises UserError if they can't be read."""
    try:
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    except OSError as error:
        raise UserError(f"{path} can't be read: {error.strerror}") from None


def fingerprint(path: Path) -> str:
    """Return a fingerprint of the contents: a hash of all bytes, or for a larger file its size and a hash of 64 MiB.

    The 64 MiB include the beginning and the end of the file; training changes all of them. The modification time says
    nothing about contents: a copy has a new one, and a restored file may have the old one.
    """
    try:
        size = path.stat().st_size
        if size <= BLOCK * BLOCKS:
            return f"sha256 {sha256(path)}"
        digest = hashlib.sha256()
        with path.open("rb") as file:
            for i in range(BLOCKS):
                file.seek((size - BLOCK) * i // (BLOCKS - 1))
                digest.update(file.read(BLOCK))
    except OSError as error:
        raise UserError(f"{path} can't be read: {error.strerror}") from None
    return f"{size} bytes, sampled sha256 {digest.hexdigest()}"


def total_size(path: Path) -> int:
    """Return the bytes of a file, or of all files in a folder; 0 if there is none."""
    return sum(file.stat().st_size for file in (path, *path.rglob("*")) if file.is_file())


@contextmanager
def locked(folder: Path, key: str, holder: str) -> Iterator[int]:
    """Lock `folder`, which the setting `key` names, for `holder`; yield the lock's file descriptor.

    The folder's lease (lease.py) decides who holds it. It also takes a flock, with which a child process that inherits
    the descriptor keeps others on this machine out while it lives. Raises UserError if another process holds it.
    """
    guard(folder)
    refresh(folder).mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("ab") as lock:
        is_free = any(_flock(lock, pause) for pause in (0, 0.05, 0.2))  # `holder` takes it for a moment
        own = this_process(holder, lock.fileno())
        if not is_free and not accounts_for_flock(folder, own):
            raise UserError(f"{key}={folder}: {holder} is running there; wait for it, or name another")

        def has_flock() -> bool:
            return is_free or lock.closed or _flock(lock)

        # While a lost node's flock lasts, the lease must stay: it is what admits the next job.
        with leased(folder, key, own, on_beat=has_flock, releases=has_flock, is_contested=not is_free):
            yield lock.fileno()


def _flock(file: IO[bytes], pause: float = 0.0) -> bool:
    """Try to lock a file after a pause; return False if another process has it locked."""
    time.sleep(pause)
    try:
        with_retries(lambda: fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB), file.name)
    except BlockingIOError:
        return False
    except OSError as error:
        if error.errno not in NO_LOCKS:
            raise
    return True


def holder(folder: Path) -> str | None:
    """Return who holds the folder, or None. Raises OSError if that can't be told: the holder of its lease has just
    fallen silent, or there is neither a lease nor flock."""
    own = this_process("", None)
    try:
        with refresh(folder / "lock").open("rb") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                if not accounts_for_flock(folder, this_process("", lock.fileno())):
                    return "megarl"
            own = this_process("", lock.fileno())
    except FileNotFoundError:
        pass
    except OSError:
        if not (folder / LEASE).exists():
            raise
    found = live_holder(folder, own)
    return found.what if found else None


def read_json(path: Path) -> dict[str, Any]:
    """Return the object in a JSON file. Raises UserError if there is none to read."""
    refuse_pointer(path)
    try:
        value = json.loads(path.read_bytes())
    except OSError as error:
        raise UserError(f"{path} can't be read: {error.strerror}") from None
    except ValueError as error:  # not JSON, not UTF-8
        raise UserError(f"{path} is not JSON ({error})") from None
    if not isinstance(value, dict):
        raise UserError(f"{path} holds {type(value).__name__}, expected a JSON object")
    return value


def refuse_broken_links(folder: Path) -> None:
    """Raise UserError for a broken link, which would otherwise look like a file that was never there."""
    for path in sorted(folder.iterdir()):
        if path.is_symlink() and not path.exists():
            raise UserError(f"{path} links to {path.readlink()}, which is not there; restore that, or remove the link")


def refuse_pointer(path: Path) -> None:
    """Raise UserError for a git-lfs pointer, the few lines that git leaves in place of a large file."""
    try:
        with path.open("rb") as file:
            is_pointer = file.read(len(GIT_LFS)) == GIT_LFS
    except OSError:  # absent or unreadable: the code that reads it reports this
        return
    if is_pointer:
        raise UserError(f"{path} is a git-lfs pointer, not the file itself; fetch it with git lfs pull")


@contextmanager
def writing(path: Path, fix: str) -> Iterator[None]:
    """Turn a system error in the block, such as a full disk or missing permissions, into a UserError."""
    try:
        yield
    except OSError as error:
        raise UserError(f"{path} can't be written: {error.strerror}; fix that, {fix}") from None


def refusal(error: BaseException, folder: Path | None = None) -> str | None:
    """Return one line with the system's error and what helps, if `error` comes from one; else None.

    Searches the causes of `error`, and other libraries' messages for the system's error. Where torch's writer lost it,
    tries to write to `folder`, the folder that was being written to.
    """
    for cause in causes(error):
        number = cause.errno if isinstance(cause, OSError) else _number(cause)
        if number in REFUSALS and (cause is error or number not in COMMON):
            named = getattr(cause, "filename", None) or folder
            return f"{f'{without_scratch(named)}: ' if named else ''}{os.strerror(number)}; {REFUSALS[number]}"
        if folder and _WRITERS.search(str(cause)):
            return _try_to_write(folder) or f"{folder}: a write was incomplete; check the disk, and whether it is full"
    return None


def is_storage_failure(error: BaseException) -> bool:
    """Return whether an error, such as "can't be read", comes from an I/O error that a restart may get past."""
    return any(
        isinstance(cause, StorageError) or is_transient(cause) and _is_of_a_file(cause) for cause in causes(error)
    )


def storage_cause(error: BaseException) -> BaseException | None:
    """Return the transient I/O error, or the StorageError, that another library's error hides; None if it has none."""
    for cause in causes(error):
        if isinstance(cause, StorageError) or isinstance(cause, OSError) and is_transient(cause):
            return cause
    return None


def _is_of_a_file(error: BaseException) -> bool:
    """Tell a file system's errors from those of a connection, which share most numbers."""
    return error_number(error) in (errno.EIO, errno.ESTALE) or bool(getattr(error, "filename", None))


def causes(error: BaseException) -> Iterator[BaseException]:
    """Yield the error, all errors that it was raised from or while handling, and those of its ranks."""
    seen: list[BaseException] = []
    waiting: list[BaseException | None] = [error]
    while waiting:
        cause = waiting.pop(0)
        if cause is None or any(cause is other for other in seen):
            continue
        seen.append(cause)
        yield cause
        failures = getattr(cause, "failures", None)  # of torch's CheckpointException: rank -> (error, its traceback)
        of_ranks = [pair[0] for pair in failures.values()] if isinstance(failures, dict) else []
        waiting += [*of_ranks, cause.__cause__, cause.__context__]


def _number(error: BaseException) -> int | None:
    """Return the number of the system's error that another library's message quotes."""
    return error_number(error) or next((number for number in REFUSALS if os.strerror(number) in str(error)), None)


def write_trial(folder: Path) -> None:
    """Raise the OSError, if any, that a new file in the folder gets."""
    with tempfile.TemporaryFile(dir=folder) as file:
        file.write(bytes(BLOCK))
        file.flush()
        os.fsync(file.fileno())


def _try_to_write(folder: Path) -> str | None:
    try:
        write_trial(folder)
    except OSError as error:
        return refusal(error, folder)
    return None
