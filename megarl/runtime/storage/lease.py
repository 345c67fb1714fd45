"""The lease on a folder, which keeps a second job out even where flock holds only within a node.

FOLDER/lease.megarl has a counter, which its holder increases every second, and a description of the holder. Whoever
finds it watches the counter by their own monotonic clock, so the nodes' clocks may differ. A holder never gives up
because its heartbeats are late. It calls `fence` before it changes the folder, and ends if the lease is another's.

filelock's SoftFileLease can't replace this: it stops renewing for good once a storage outage has outlasted the lease,
so a healthy run would have to end or lose its folder. It also gives the folder of a process that is suspended on this
machine to a second job, and records nothing by which a restart could recognise its own earlier attempt.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import NamedTuple

from megarl.runtime.messages.terminal import note
from megarl.runtime.storage.holders import Holder, device_of
from megarl.runtime.storage.io_errors import best_effort, with_retries
from megarl.runtime.storage.shared import CACHE_SECONDS, refresh
from megarl.types import UserError

LEASE = "lease.megarl"
BEAT_SECONDS, LOOK_SECONDS = 1.0, 0.2
BRIEF_SECONDS = 4.0  # of silence, after which a holder counts as dead if something else suggests that too
EXPIRY_SECONDS = CACHE_SECONDS  # and after which any holder does: a cache may hide heartbeats for almost as long
_held: list[_Lease] = []


class Superseded(UserError):  # noqa: N818
    """Another job has taken over a folder that this process held. As a UserError, no launcher retries it."""


class _Found(NamedTuple):
    content: bytes
    stat: os.stat_result

    @property
    def holder(self) -> Holder:
        return Holder.parse(self.content.partition(b"\n")[2])


@contextmanager
def leased(
    folder: Path,
    key: str,
    own: Holder,
    on_beat: Callable[[], object] = lambda: None,
    releases: Callable[[], bool] = lambda: True,
    is_contested: bool = False,
) -> Iterator[None]:
    """Hold the lease on `folder`, which the setting `key` names. Raises UserError if its holder is alive.

    At the end, the lease is removed if `releases` says so, and else left to expire. `is_contested`: another process
    has the flock, so that brief silence doesn't prove the holder dead.
    """
    lease = _Lease(folder.absolute() / LEASE, f"{key}={folder}", own)
    lease.take(is_contested)
    _held.append(lease)
    ended = threading.Event()
    beating = threading.Thread(target=lease.beat, args=(ended, on_beat), name="lease", daemon=True)
    try:
        beating.start()
        yield
    finally:
        _held.remove(lease)
        ended.set()
        beating.join(BEAT_SECONDS)
        if releases():
            lease.release()


def fence(unless_within: float = 0.0) -> None:
    """Raise Superseded if another job has taken over a folder that this process holds. Call it just before publishing
    or deleting anything there. It reads each lease, unless that was last done within so many seconds."""
    for lease in list(_held):
        lease.check(unless_within)


def is_leased(path: Path) -> bool:
    """Return whether `path` lies in a folder that this process holds."""
    return any(path.resolve().is_relative_to(lease.file.parent.resolve()) for lease in list(_held))


def accounts_for_flock(folder: Path, own: Holder) -> bool:
    """Return whether the flock that `own` couldn't get is that of a holder of the lease, so that the lease decides.

    A file server may keep a dead node's flock for ever. Otherwise it is that of a child that has outlived the holder.
    """
    if (found := _read(refresh(folder / LEASE))) is None:
        return False
    other = found.holder
    has_orphan = bool(other.flock) and own.sees_alive(other) is False
    return own.restarts(other) or not has_orphan


def live_holder(folder: Path, own: Holder) -> Holder | None:
    """Return the holder of the folder's lease, or None if it is free or dead. Changes nothing, and takes a few seconds
    at most. Raises TimeoutError if the holder is silent, but not yet for long enough by the file's time."""
    file = folder / LEASE
    if (found := _read(refresh(file))) is None:
        return None
    patience = _patience(file, found, replace(own, slurm_job="", launch="", torchrun=""))  # it restarts nothing
    if patience == math.inf:
        return found.holder
    now = _watch(file, found, min(patience, BRIEF_SECONDS))
    if now is None or now.content != found.content:
        return now.holder if now else None
    if patience > BRIEF_SECONDS and time.time() - now.stat.st_mtime < patience:
        raise TimeoutError(f"{found.holder.what} on {found.holder.host} sends no heartbeat")
    return None


class _Lease:
    def __init__(self, file: Path, name: str, own: Holder) -> None:
        self.file, self._name, self._own = file, name, own
        self._confirmed = -math.inf  # when the last read began that found it ours
        self._successor: Holder | None = None

    def take(self, is_contested: bool = False) -> None:
        """If two jobs replace a dead holder's lease at once, the later one supersedes the other."""
        while not with_retries(self._create, self.file):
            if (found := _read(refresh(self.file))) is None:  # just released, or this node's cache still lacks it
                if self.file.is_symlink():
                    raise UserError(f"{self._name}: {self.file} is a broken link; remove it")
                time.sleep(LOOK_SECONDS)
                continue
            other, patience = found.holder, _patience(self.file, found, self._own)
            patience = max(patience, EXPIRY_SECONDS) if is_contested and patience else patience
            who = f"{other.what or 'a job'} on {other.host or 'another node'}"
            now = found if patience == math.inf else _watch(self.file, found, min(patience, BRIEF_SECONDS))
            if BRIEF_SECONDS < patience < math.inf and now and now.content == found.content:
                note(f"{self._name}: {who} sends no heartbeat; taking over if that lasts for {patience:.0f} s")
                now = _watch(self.file, found, patience - BRIEF_SECONDS)
            if now and (patience == math.inf or now.content != found.content):
                other = now.holder
                where = f" (process {other.pid} on {other.host})" if other.host else ""
                raise UserError(
                    f"{self._name}: {other.what or 'a job'} is running there{where}; wait for it, or name another"
                )
            if now:
                self.file.unlink(missing_ok=True)

    def beat(self, ended: threading.Event, on_beat: Callable[[], object]) -> None:
        for number in count(1):
            if ended.wait(BEAT_SECONDS) or self._successor:
                return
            began = time.monotonic()
            with best_effort():  # the next one may get through
                with self.file.open("r+b", buffering=0) as opened:
                    if _content(opened.fileno()).holder.token != self._own.token:
                        continue
                    os.pwrite(opened.fileno(), _counter(number), 0)  # closing the file sends it to an NFS server
                self._confirmed = began
                on_beat()

    def check(self, unless_within: float) -> None:
        if not self._successor and (began := time.monotonic()) - self._confirmed >= unless_within:
            found = _read(self.file) or _read(refresh(self.file))
            if found and found.holder.token == self._own.token:
                self._confirmed = began
            elif found or self.file.with_name("lock").exists():  # else the folder itself is gone, or not mounted
                self._successor = found.holder if found else Holder()
        if other := self._successor:
            who = f"{other.what} on {other.host} has taken it over" if other.host else f"its {LEASE} was removed"
            raise Superseded(f"{self._name}: {who}; this job ends, and writes nothing more there")

    def release(self) -> None:
        with best_effort():  # it will expire
            if (found := _read(self.file)) and found.holder.token == self._own.token:
                self.file.unlink()

    def _create(self) -> bool:
        try:
            opened = self.file.open("xb")
        except FileExistsError:
            return False
        try:
            with opened:
                stat = os.fstat(opened.fileno())
                own = replace(self._own, path=os.path.realpath(self.file), device=device_of(stat), inode=stat.st_ino)
                opened.write(_counter(0) + own.dump() + b"\n")
                opened.flush()
                os.fsync(opened.fileno())
        except BaseException:
            self.file.unlink(missing_ok=True)
            raise
        return True


def _patience(file: Path, found: _Found, own: Holder) -> float:
    """Return for how long the holder must be silent to count as dead: 0 if it is known to be, infinity if it lives."""
    other = found.holder
    is_elsewhere = bool(other.path) and other.path != os.path.realpath(file) and other.inode != found.stat.st_ino
    is_copy = is_elsewhere and other.device == device_of(found.stat)
    if is_copy or own.restarts(other) or (is_alive := own.sees_alive(other)) is False:
        return 0.0
    if is_elsewhere:  # a copy, or another mount of a file system whose clients number its inodes as they like
        return BRIEF_SECONDS
    if is_alive:
        return math.inf
    return BRIEF_SECONDS if own.may_restart(other) else EXPIRY_SECONDS


def _watch(file: Path, first: _Found, seconds: float) -> _Found | None:
    """Return the lease as soon as it changes, or else after `seconds`; None if it is released. Time in which this
    node's own reads stall doesn't count, since the holder's writes may have stalled too."""
    now: _Found | None = first
    while seconds > 0 and now and now.content == first.content:
        time.sleep(LOOK_SECONDS)
        seconds -= LOOK_SECONDS
        now = _read(refresh(file))
    return now


def _read(file: Path) -> _Found | None:
    """Return the lease, or None if there is none."""

    def read() -> _Found | None:
        try:
            with file.open("rb", buffering=0) as opened:  # opening it makes NFS revalidate its cache
                return _content(opened.fileno())
        except FileNotFoundError:
            return None

    return with_retries(read, file)


def _content(descriptor: int) -> _Found:
    with suppress(OSError):
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)  # for mounts that don't revalidate
    return _Found(os.pread(descriptor, 1 << 16, 0), os.fstat(descriptor))


def _counter(number: int) -> bytes:
    return b"%012d\n" % number
