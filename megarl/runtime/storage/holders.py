"""Who holds a lease, and what a process that finds the lease can tell of its holder without waiting."""

from __future__ import annotations

import json
import os
import secrets
import socket
from contextlib import suppress
from dataclasses import asdict, dataclass, fields
from pathlib import Path


@dataclass(frozen=True)
class Holder:
    """A process as it describes itself. What it can't tell is empty, and then proves nothing."""

    what: str = ""  # such as "megarl train"
    token: str = ""
    host: str = ""
    pid: int = 0
    pids: str = ""  # the boot and the pid namespace in which `pid` counts
    started: str = ""  # tells it from a later process with that pid
    flock: str = ""  # the `kernel_lock` that it has
    path: str = ""  # this and the next two: of the lease, which a copy of the folder has in another place
    device: str = ""
    inode: int = 0
    slurm_job: str = ""
    requeues: int = 0
    launch: str = ""
    attempt: int = 0
    torchrun: str = ""

    @classmethod
    def parse(cls, text: bytes) -> Holder:
        """Return the holder that `dump` describes; an unknown one if the text is incomplete."""
        with suppress(ValueError, AttributeError):
            given = json.loads(text)
            return cls(**{f.name: given[f.name] for f in fields(cls) if type(given.get(f.name)) is type(f.default)})
        return cls()

    def dump(self) -> bytes:
        return json.dumps(asdict(self)).encode()

    def restarts(self, other: Holder) -> bool:
        """Whether this is a later attempt of the other's job, whose launcher has therefore given that one up."""
        if self.slurm_job and self.slurm_job == other.slurm_job and self.requeues != other.requeues:
            return self.requeues > other.requeues
        return bool(self.launch) and self.launch == other.launch and self.attempt > other.attempt

    def may_restart(self, other: Holder) -> bool:
        """Whether the two share what a restart keeps, but what two live jobs can share too: a restarted pod has its
        host name, and torchrun's run id may be the same in every job."""
        names = ("host", "launch", "torchrun")
        return any(getattr(self, name) and getattr(self, name) == getattr(other, name) for name in names)

    def sees_alive(self, other: Holder) -> bool | None:
        """Whether the other process exists, by this machine's kernel; None if that can't tell."""
        if self.flock and self.flock == other.flock:
            return False
        if not self.pids or self.pids != other.pids or other.pid <= 0:
            return None
        try:
            os.kill(other.pid, 0)
        except ProcessLookupError:
            return False
        except PermissionError:  # another user's
            pass
        started = _started(other.pid)
        return None if started is None else started == other.started


def this_process(what: str, lock: int | None) -> Holder:
    """Describe this process, which has called flock on the file descriptor `lock`."""
    pids, variables = "", os.environ
    with suppress(OSError):
        if _boot() and os.readlink("/proc/self") == str(os.getpid()):  # else /proc is of another pid namespace
            pids = f"{_boot()} {os.readlink('/proc/self/ns/pid')}"
    job, torchrun = variables.get("SLURM_JOB_ID", ""), variables.get("TORCHELASTIC_RUN_ID", "")
    return Holder(
        what=what,
        token=secrets.token_hex(16),
        host=socket.gethostname(),
        pid=os.getpid(),
        pids=pids,
        started=_started(os.getpid()) or "",
        flock="" if lock is None else kernel_lock(lock),
        slurm_job=job and f"{variables.get('SLURM_CLUSTER_NAME', '')}/{job}",
        requeues=_count("SLURM_RESTART_COUNT"),
        launch=variables.get("MEGARL_LAUNCH", ""),
        attempt=_count("MEGARL_ATTEMPT"),
        torchrun="" if torchrun == "none" else torchrun,
    )


def kernel_lock(descriptor: int) -> str:
    """Return a name for the flock that this machine's kernel lists for an open file; empty if it lists none.

    Whoever gets the lock of that name knows that its last holder has ended, even in another container, and however
    far the file system's locks reach.
    """
    with suppress(OSError):
        if _boot() and "FLOCK" in Path(f"/proc/self/fdinfo/{descriptor}").read_text():
            found = os.fstat(descriptor)
            return f"{device_of(found)} {found.st_ino}"
    return ""


def device_of(found: os.stat_result) -> str:
    """Return a name for a file's device, within which inode numbers tell files apart; each boot numbers its own."""
    return f"{_boot() or socket.gethostname()} {found.st_dev}"


def _boot() -> str:
    with suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return ""


def _started(pid: int) -> str | None:
    """Return when a process began, in clock ticks since the boot; empty for a zombie, and None if it is hidden."""
    with suppress(OSError):
        state, *numbers = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
        return "" if state == b"Z" else numbers[18].decode()
    return None


def _count(name: str) -> int:
    value = os.environ.get(name, "")
    return int(value) if value.isdecimal() else 0
