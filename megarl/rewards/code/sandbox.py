"""Run a model's Python program under bubblewrap: no network, none of the user's files, and limits on time, memory,
processes and output.

The sandbox sees the system's programs and libraries and the interpreter's, read-only, and an empty /tmp. The kernel's
limit on processes doesn't bind root, so root starts the sandbox as nobody.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from multiprocessing.connection import wait
from pathlib import Path
from typing import IO, Any

from megarl.plugins.loader import Unusable
from megarl.runtime.memfd import memfd_create
from megarl.workers.user_code import waited_for_core

NOBODY = 65534
# Not all of /usr: containers keep projects in /usr/src.
SYSTEM = (
    "/usr/bin",
    "/usr/lib",
    "/usr/lib64",
    "/usr/libexec",
    "/usr/local/bin",
    "/usr/local/lib",
    "/bin",
    "/lib",
    "/lib64",
    "/etc/ld.so.cache",
    "/etc/alternatives",
)
VARIABLES = {"PATH": "/usr/local/bin:/usr/bin:/bin", "HOME": "/tmp", "LANG": "C.UTF-8", "PYTHONHASHSEED": "0"}
VARIABLES |= {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "MALLOC_ARENA_MAX": "1"}
WALL_TIMES = 3  # a program that sleeps gets this many times its CPU time
START_SECONDS = 30.0
LOOK_SECONDS = 0.1
OPEN_FILES = 64
MIB = 1 << 20
PROBE = """
import os, time
try:
    for _ in range({processes}):
        if not os.fork():
            time.sleep(30)
            os._exit(0)
except OSError:
    print("limited")
"""
NAMESPACES = (
    "allow unprivileged user namespaces (Docker: --security-opt seccomp=unconfined --security-opt apparmor=unconfined "
    "--security-opt systempaths=unconfined), and use bubblewrap 0.8 or later"
)


class NotStarted(RuntimeError):
    """The sandbox has failed before the program ran, which says nothing about the program."""


@dataclass(frozen=True)
class Run:
    output: str
    failure: str | None  # None: it has ended well and, if there are asserts, passed them


class Sandbox:
    """Raises Unusable unless a trial shows that programs run here, and are limited. `python`: None is megarl's own
    interpreter if the sandbox's user can run it, else the system's."""

    def __init__(
        self,
        python: str | None = None,
        seconds: float = 5.0,
        memory_mib: int = 1024,
        processes: int = 16,
        output_mib: int = 16,
    ) -> None:
        self._seconds, self._memory, self._processes = seconds, memory_mib * MIB, processes
        self._output = output_mib * MIB
        self._user: dict[str, Any] = {} if os.geteuid() else {"user": NOBODY, "group": NOBODY, "extra_groups": []}
        if (bwrap := shutil.which("bwrap")) is None:
            raise Unusable(
                "reward.name=code runs programs under bubblewrap, which is missing; apt-get install bubblewrap"
            )
        self._bwrap, (self.python, prefixes) = bwrap, self._interpreter(python)
        self._command = ["--unshare-all", "--unshare-user", "--disable-userns", "--die-with-parent"]
        self._command += ["--new-session", "--proc", "/proc", "--dev", "/dev"]
        for folder in ("/tmp", "/dev/shm"):
            self._command += ["--size", str(self._output), "--tmpfs", folder]
        own = [str(Path(prefix, name)) for prefix in prefixes for name in ("bin", "lib", "lib64", "pyvenv.cfg")]
        for path in dict.fromkeys([*SYSTEM, *own]):
            self._command += ["--ro-bind-try", path, path]
        self._command += ["--remount-ro", "/dev", "--remount-ro", "/", "--chdir", "/tmp", self.python, "-s", "-B", "-c"]
        self._command.append(Path(__file__).with_name("harness.py").read_text())
        try:
            trial = self.run({"program": PROBE.format(processes=processes)})
        except (NotStarted, OSError) as error:
            raise Unusable(f"reward.name=code: the sandbox can't start ({str(error):.120}); {NAMESPACES}") from None
        if trial.failure:
            raise Unusable(
                f"reward.name=code: a trial program fails ({trial.failure}); raise the limits in reward.code"
            )
        if trial.output != "limited\n":
            raise Unusable("reward.name=code: this kernel doesn't limit a sandbox's processes; use Linux 5.14 or later")

    def _interpreter(self, python: str | None) -> tuple[str, list[str]]:
        """Return the interpreter and the folders that it is installed in."""
        asking = "import json, sys; print(json.dumps([sys.executable, sys.base_prefix, sys.prefix]))"
        for candidate in [python] if python else [sys.executable, "/usr/bin/python3", "/usr/local/bin/python3"]:
            with suppress(OSError, ValueError, subprocess.SubprocessError):
                command = [os.path.abspath(shutil.which(candidate) or candidate), "-I", "-c", asking]
                said = subprocess.run(command, capture_output=True, cwd="/", timeout=START_SECONDS, **self._user)
                executable, *prefixes = json.loads(said.stdout)
                return executable, prefixes
        who = "the user nobody" if self._user else "this user"
        raise Unusable(f"reward.name=code: {who} can't run {python or 'any Python'}; name one in reward.code.python")

    def run(self, job: dict[str, Any], stdin: str = "", expected: int = 0) -> Run:
        """Run a job of the harness. `expected`: length of the right output, which always fits. Raises NotStarted."""
        most = max(self._output, 4 * expected)
        limits = {"CPU": math.ceil(self._seconds) + 1, "AS": self._memory, "FSIZE": most, "CORE": 0}
        limits |= {"NPROC": self._processes + 1, "NOFILE": OPEN_FILES}  # bubblewrap's init process counts
        job = job | {"limits": {f"RLIMIT_{name}": limit for name, limit in limits.items()}}
        with ExitStack() as stack:
            told, given, output, errors = (
                stack.enter_context(_file(text)) for text in (json.dumps(job), stdin, "", "")
            )
            ours, theirs = map(stack.enter_context, socket.socketpair())
            ours.sendall(token := secrets.token_bytes(32))
            alive, held = os.pipe()  # bubblewrap holds it until the sandbox has ended
            stack.callback(os.close, alive)
            try:
                process = subprocess.Popen(
                    [self._bwrap, "--sync-fd", str(held), *self._command, str(told.fileno()), str(theirs.fileno())],
                    stdin=given,
                    stdout=output,
                    stderr=errors,
                    pass_fds=[told.fileno(), theirs.fileno(), held],
                    env=VARIABLES,
                    cwd="/",
                    **self._user,
                )
            finally:
                os.close(held)
            try:
                failure = self._watch(process, ours, alive)
            finally:
                process.kill()
                code = process.wait()
                wait([alive], START_SECONDS)
            said = ours.recv(1 << 16) if wait([ours], 0) else b""
            last = (_read(errors, 1 << 12).strip().splitlines() or [f"exit code {code}"])[-1][:200]
            if not said.startswith(b"started\n"):
                raise NotStarted(failure or last)
            if code == 128 + signal.SIGXCPU:
                failure = "time limit"
            elif code:
                failure = failure or last
            elif "asserts" in job and said != b"started\n" + hashlib.sha256(token).hexdigest().encode():
                failure = failure or "it exited before the tests had run"
            return Run(_read(output, most), failure)

    def _watch(self, process: subprocess.Popen[bytes], harness: socket.socket, alive: int) -> str | None:
        """Wait for the end, or return the limit that all processes together exceed. Waiting for a core is free."""
        if not wait([harness, alive], START_SECONDS):  # select() fails on descriptors from 1024 up
            return f"no start within {START_SECONDS:g} s"
        import psutil

        began, root, waited = time.monotonic(), psutil.Process(process.pid), 0.0
        while True:
            with suppress(subprocess.TimeoutExpired):
                process.wait(LOOK_SECONDS)
                return None
            cpu = memory = 0.0
            for member in root.children(recursive=True):
                with suppress(psutil.Error):
                    cpu, memory = cpu + sum(member.cpu_times()[:4]), memory + member.memory_info().rss
                    waited = max([waited, *(waited_for_core(thread.id) for thread in member.threads())])
            if memory > self._memory:
                return "memory limit"
            if cpu > self._seconds or time.monotonic() - began - waited > WALL_TIMES * self._seconds:
                return "time limit"


def _file(text: str) -> IO[bytes]:
    file = open(memfd_create("megarl-sandbox"), "w+b")  # noqa: SIM115
    file.write(text.encode(errors="replace"))
    file.seek(0)
    return file


def _read(file: IO[bytes], most: int) -> str:
    """Return the last `most` bytes of what the program has written."""
    size = os.fstat(file.fileno()).st_size
    return os.pread(file.fileno(), min(size, most), max(size - most, 0)).decode(errors="replace")
