"""Run a model's Python program under bubblewrap: no network, none of the user's files, and limits on time, memory,
processes and output.

The sandbox sees the system's programs and libraries and the interpreter's, read-only, and an empty /tmp. The kernel's
limit on processes doesn't bind root, so root starts the sandbox as nobody. One sandbox serves all cases of a program,
until a case leaves something behind (harness.py).
"""

from __future__ import annotations

import hashlib
import json
import marshal
import math
import os
import re
import secrets
import select
import shutil
import signal
import socket
import struct
import subprocess
import sys
import sysconfig
import time
from collections.abc import Generator, Iterable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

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
TIME_LIMIT = "time limit"  # the failure of a program that has used up its time
OPEN_FILES = 64
MIB = 1 << 20
MARSHAL = 4  # the format that every Python from 3.4 on reads
PACKAGES = "/site-packages"
ASKING = """
import json, os, sys, sysconfig
fits = sysconfig.get_config_var("SOABI") == sys.argv[1] and os.access(sys.argv[2], os.R_OK | os.X_OK)
print(json.dumps([sys.executable, [sys.base_prefix, sys.prefix], fits]))
"""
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


class SetupFailed(NotStarted):
    """The row's own code has failed, whatever the program."""


@dataclass(frozen=True)
class Case:
    given: str | list[Any] = ""  # stdin, or the function's arguments
    expected: int = 0  # length of the right output, which always fits


@dataclass(frozen=True)
class Run:
    output: str
    failure: str | None  # None: it has ended well and, if there are asserts, passed them
    test_line: int = 0  # the line of the asserts that has failed, from 1; 0: unknown

    @property
    def is_timeout(self) -> bool:
        return self.failure == TIME_LIMIT


class Sandbox:
    """Raises Unusable unless a trial shows that programs run here, and are limited. `python`: None is megarl's own
    interpreter if the sandbox's user can run it, else the system's, with megarl's packages if they fit it."""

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
        self._bwrap, (self.python, prefixes, self._packages) = bwrap, self._interpreter(python)
        self._command = ["--unshare-all", "--unshare-user", "--disable-userns", "--die-with-parent"]
        self._command += ["--as-pid-1", "--new-session", "--proc", "/proc", "--dev", "/dev"]
        for folder in ("/tmp", "/dev/shm"):
            self._command += ["--size", str(self._output), "--tmpfs", folder]
        own = [str(Path(prefix, name)) for prefix in prefixes for name in ("bin", "lib", "lib64", "pyvenv.cfg")]
        for path in dict.fromkeys([*SYSTEM, *own]):
            self._command += ["--ro-bind-try", path, path]
        if self._packages:
            self._command += ["--ro-bind", self._packages, PACKAGES]
        self._command += ["--remount-ro", "/dev", "--remount-ro", "/", "--chdir", "/tmp", self.python, "-s", "-B", "-c"]
        self._command.append(Path(__file__).with_name("harness.py").read_text())
        self._runner = Path(__file__).with_name("runner.py").read_text()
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

    def _interpreter(self, python: str | None) -> tuple[str, list[str], str | None]:
        """Return the interpreter, the folders that it is installed in, and megarl's packages if it borrows them."""
        abi, packages = sysconfig.get_config_var("SOABI"), sysconfig.get_path("purelib")
        for candidate in [python] if python else [sys.executable, "/usr/bin/python3", "/usr/local/bin/python3"]:
            with suppress(OSError, ValueError, subprocess.SubprocessError):
                command = [os.path.abspath(shutil.which(candidate) or candidate), "-I", "-c", ASKING, abi, packages]
                said = subprocess.run(command, capture_output=True, cwd="/", timeout=START_SECONDS, **self._user)
                executable, prefixes, fits = json.loads(said.stdout)
                return executable, prefixes, packages if fits and candidate not in (python, sys.executable) else None
        who = "the user nobody" if self._user else "this user"
        raise Unusable(f"reward.name=code: {who} can't run {python or 'any Python'}; name one in reward.code.python")

    def run(self, job: dict[str, Any], stdin: str = "", expected: int = 0) -> Run:
        """Run a job of the harness once. Raises NotStarted."""
        with closing(self.runs(job, [Case(job.get("arguments", stdin), expected)])) as runs:
            return next(runs)

    def runs(self, job: dict[str, Any], cases: Iterable[Case]) -> Generator[Run, None, None]:
        """Run a job on each case, as the results are asked for. Closing ends the sandbox. Raises NotStarted."""
        with ExitStack() as stack:
            harness = None
            for case in cases:
                if harness is None or not harness.is_clean:
                    stack.close()
                    harness = self._start(job, stack)
                yield self._run(harness, job, case)

    def _start(self, job: dict[str, Any], stack: ExitStack) -> _Harness:
        limits = {"AS": self._memory, "DATA": self._memory, "CORE": 0, "MSGQUEUE": 0, "NOFILE": OPEN_FILES}
        limits["NPROC"] = self._processes + 1  # the harness counts
        job = job | {"limits": {f"RLIMIT_{name}": limit for name, limit in limits.items()}}
        job |= {"packages": [PACKAGES] if self._packages else [], "runner": self._runner if "asserts" in job else ""}
        told, errors = _file(stack, marshal.dumps(job, MARSHAL)), _file(stack)
        ours, theirs = map(stack.enter_context, socket.socketpair(type=socket.SOCK_SEQPACKET))
        with theirs:
            process = subprocess.Popen(
                [self._bwrap, *self._command, str(told), str(theirs.fileno())],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=errors,
                pass_fds=[told, theirs.fileno()],
                env=VARIABLES,
                cwd="/",
                **self._user,
            )
        harness = stack.enter_context(closing(_Harness(process, ours)))
        if not _is_ready(ours, START_SECONDS):
            raise NotStarted(f"no start within {START_SECONDS:g} s")
        if _received(ours) != b"started":
            raise NotStarted(_last_line(errors) or "the harness has ended at its start")
        return harness

    def _run(self, harness: _Harness, job: dict[str, Any], case: Case) -> Run:
        most, seconds = max(self._output, 4 * case.expected), self._seconds * job.get("clocks", 1)
        given = (
            case.given.encode(errors="replace") if isinstance(case.given, str) else marshal.dumps(case.given, MARSHAL)
        )
        with ExitStack() as stack:
            stdin, output, errors = _file(stack, given), _file(stack), _file(stack)
            report, theirs = map(stack.enter_context, socket.socketpair())
            report.sendall(token := secrets.token_bytes(32))
            with suppress(ConnectionError):  # compiling the program may have ended the harness
                limits = struct.pack("2q", math.ceil(seconds) + 1, most)
                socket.send_fds(harness.control, [limits], [stdin, output, errors, theirs.fileno()])
            said, harness.is_idle = bytearray(), False
            failure = self._watch(harness, report, said, seconds)
            reply = b"" if failure else _received(harness.control)
            if reply == b"no fork":
                raise NotStarted("the machine can't start another process")
            if reply:
                harness.is_idle = True
                code, harness.cpu, harness.is_clean = struct.unpack("id?", reply)
                if code:
                    failure = TIME_LIMIT if code == 128 + signal.SIGXCPU else _last_line(errors) or f"exit code {code}"
            else:
                harness.close()
                failure = failure or "it has crashed the interpreter"
            said += _received(report)
            if reply and not said:
                raise NotStarted(f"a case's limits can't be set ({failure})")
            if said == b"s":
                raise SetupFailed(failure)
            if "asserts" in job and not said.endswith(hashlib.sha256(token).hexdigest().encode()):
                failure = failure or "it exited before the tests had run"
            return Run(_read(output, most), failure, _test_line(errors) if failure else 0)

    def _watch(self, harness: _Harness, report: socket.socket, said: bytearray, seconds: float) -> str | None:
        """Wait for a case's end, or return the limit that its processes together exceed. Waiting for a core is free.

        Whatever the case reports is added to `said` and restarts its clock, but `seconds` limits its whole time.
        """
        began, waited, cpu_before, wall_before = time.monotonic(), 0.0, 0.0, 0.0
        while not _is_ready(harness.control, LOOK_SECONDS):
            cpu, memory, longest_wait = harness.usage()
            waited = max(waited, longest_wait)
            wall = time.monotonic() - began - waited
            if (news := _received(report)) or said == b"s":
                said += news
                del said[1:-64]  # only the digest matters
                cpu_before, wall_before = cpu, wall
            if memory > self._memory:
                return "memory limit"
            of_test = max(cpu - cpu_before, (wall - wall_before) / WALL_TIMES)
            if of_test > self._seconds or max(cpu, wall / WALL_TIMES) > seconds:
                return TIME_LIMIT
        return None


@dataclass
class _Harness:
    """A running sandbox."""

    process: subprocess.Popen[bytes]  # bubblewrap
    control: socket.socket
    cpu: float = 0.0  # seconds that its finished cases have taken
    is_clean: bool = True
    is_idle: bool = False

    def usage(self) -> tuple[float, int, float]:
        """Return the running case's CPU seconds, its resident bytes, and its threads' longest wait for a core."""
        import psutil

        cpu, memory, waited = -self.cpu, 0, 0.0
        for member in psutil.Process(self.process.pid).children(recursive=True):
            with suppress(psutil.Error):
                is_of_case = member.ppid() != self.process.pid
                cpu += sum(member.cpu_times()[:4])
                memory += member.memory_info().rss if is_of_case else 0
                if is_of_case or not self.cpu:  # the first case includes the harness's imports
                    waited = max([waited, *(waited_for_core(thread.id) for thread in member.threads())])
        return cpu, memory, waited

    def close(self) -> None:
        """End the sandbox. An idle harness exits by itself, so that bubblewrap reaps it and leaves no zombie."""
        self.is_clean = False
        with suppress(OSError, subprocess.TimeoutExpired):
            self.control.shutdown(socket.SHUT_WR)
            self.process.wait(LOOK_SECONDS if self.is_idle else 0)
        self.process.kill()
        self.process.wait()
        _is_ready(self.control, START_SECONDS, select.POLLHUP)


def _is_ready(connection: socket.socket, seconds: float, event: int = select.POLLIN) -> bool:
    poll = select.poll()  # select() fails on descriptors from 1024 up
    poll.register(connection, event)
    return bool(poll.poll(1000 * seconds))


def _received(connection: socket.socket) -> bytes:
    try:
        return connection.recv(1 << 16, socket.MSG_DONTWAIT)
    except (BlockingIOError, ConnectionError):
        return b""


def _file(stack: ExitStack, content: bytes = b"") -> int:
    stack.callback(os.close, file := memfd_create("megarl-sandbox"))
    written = 0
    while written < len(content):
        written += os.pwrite(file, content[written:], written)
    return file


def _read(file: int, most: int) -> str:
    """Return the last `most` bytes of what the program has written."""
    size = os.fstat(file).st_size
    return os.pread(file, min(size, most), max(size - most, 0)).decode(errors="replace")


def _test_line(file: int) -> int:
    """Return the line number that the runner has written before its reason for a failure, or 0."""
    written = re.search(r"^tests:(\d{1,9})\n.*\n\Z", _read(file, 1 << 12), re.MULTILINE)
    return int(written[1]) if written else 0


def _last_line(file: int) -> str:
    return "".join(_read(file, 1 << 12).strip().splitlines()[-1:])[:200]
