"""Standbys: forks that share this process's imports, do their own ahead of time, and then stand in for a new process.

A standby is an ordinary child. It waits until it is given what `python -m MODULE` would get: arguments, environment and
open files. If its imports have failed, or were done under other variables, it executes that command after all.
"""

from __future__ import annotations

import gc
import importlib
import os
import pickle
import signal
import socket
import subprocess
import sys
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

from megarl.runtime.distributed.rank import end_with_parent
from megarl.runtime.imports import importing
from megarl.runtime.memfd import memfd_create

STREAMS = 3  # standard input, output and error
_waiting: list[Standby] = []


class Standby(subprocess.Popen[bytes]):
    """The parent's handle of a standby."""

    def __init__(self, module: str, pid: int, control: socket.socket) -> None:
        self.module, self.control, self._forked = module, control, pid
        super().__init__(module)

    def _execute_child(self, *_: Any) -> None:
        """Adopt the fork, where Popen would start a process."""
        self.pid, self._child_created = self._forked, True

    def start(self, command: Sequence[str], environment: Mapping[str, str], files: Sequence[int]) -> None:
        """Have it run `command`, which is `python ... -m MODULE ...`, with `files` as its standard streams.

        The descriptors of further files become its last arguments.
        """
        with self.control, suppress(ConnectionError):  # it has died, which `poll` tells
            socket.send_fds(self.control, [b"!"], files)
            self.control.sendall(pickle.dumps((list(command), dict(environment))))


def fork_standby(
    module: str, prepare: Callable[[], object], variables: Mapping[str, str], new_session: bool = False
) -> None:
    """Fork a standby for `module`, which calls `prepare` with `variables` added to its environment.

    Does nothing if this process has other threads, whose locks a fork would inherit. Call it outside of any `with` or
    `finally`: the child leaves by SystemExit, so that it ends as an interpreter does.
    """
    if len(os.listdir("/proc/self/task")) > 1:
        return
    sys.stdout.flush()
    sys.stderr.flush()
    parent, (ours, theirs) = os.getpid(), socket.socketpair()
    if pid := os.fork():
        theirs.close()
        _waiting.append(Standby(module, pid, ours))
        return
    ours.close()
    try:
        if new_session:
            os.setsid()
        _stand_by(parent, theirs, module, prepare, variables)
    except SystemExit:
        raise
    except BaseException:  # not for the handlers of the parent's code, which is still on the stack
        traceback.print_exc()
        sys.exit(1)


def take_standby(module: str) -> Standby | None:
    """Return the oldest standby for `module`, which the caller must start; None if there is none."""
    found = next((standby for standby in _waiting if standby.module == module), None)
    if found:
        _waiting.remove(found)
    return found


def standby_pids() -> set[int]:
    """Return the children that still wait."""
    return {standby.pid for standby in list(_waiting)}


def set_title(title: str) -> None:
    """Replace the command line that `ps` shows, which a fork inherits, as far as the title fits."""
    with suppress(OSError, ValueError):  # a kernel that hides or protects it
        start, end = map(int, Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[45:47])
        with open("/proc/self/mem", "r+b", buffering=0) as memory:
            memory.seek(start)
            memory.write(title.encode()[: end - start - 1].ljust(end - start, b"\0"))


def _stand_by(
    parent: int, control: socket.socket, module: str, prepare: Callable[[], object], variables: Mapping[str, str]
) -> NoReturn:
    end_with_parent()
    if os.getppid() != parent:
        os._exit(1)
    while _waiting:
        _waiting.pop().control.close()
    printed = memfd_create("printed")  # until it is known where the output goes
    os.dup2(printed, 1)
    os.dup2(printed, 2)
    os.environ.update(variables)
    before = dict(os.environ)
    for number in (signal.SIGINT, signal.SIGTERM):  # there is nothing to clean up yet
        signal.signal(number, signal.SIG_DFL)
    try:
        with importing():
            prepare()
        is_prepared = True
    except Exception:  # the command will meet the same error, and report it
        is_prepared = False
    sys.stdout.flush()
    sys.stderr.flush()

    with control, control.makefile("rb") as rest:
        sent, files, _, _ = socket.recv_fds(control, 1, 16)
        if not sent:
            os._exit(0)
        command, environment = pickle.load(rest)
    for stream, file in enumerate(files[:STREAMS]):
        os.dup2(file, stream)
        os.close(file)
    for file in files[STREAMS:]:
        os.set_inheritable(file, True)
        command.append(str(file))
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if not is_prepared or any(environment.get(name) != value for name, value in variables.items()):
        os.execve(command[0], command, environment)

    with open(printed, "rb") as output, suppress(OSError):
        output.seek(0)
        os.write(2, output.read())
    for name in before.keys() - environment.keys():
        os.environ.pop(name, None)
    os.environ.update(environment.items() - before.items())  # what the imports have set stays
    _run(module, command[command.index(module) + 1 :])


def _run(module: str, arguments: list[str]) -> NoReturn:
    gc.enable()  # the fork may have happened during the parent's own imports
    if random := sys.modules.get("numpy.random"):  # Python reseeds only its own generator in a fork
        random.seed()
    main = sys.modules["__main__"] = importlib.import_module(module)  # which multiprocessing's children import
    sys.argv = [str(main.__file__), *arguments]
    main.main()
    sys.exit(0)
