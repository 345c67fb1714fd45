"""Processes that run rewards and environments, on this node or another: how one is started, and how it ends.

The parent sends `Setup`. The child loads what it is to run, and answers `Loaded` or `Refused`; all later messages are
its own module's. A child imports no torch, leads its own process group, and ends with the thread that started it.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from megarl.plugins.loader import Unusable, first_line
from megarl.plugins.snapshot import Snapshot, import_as_they_were
from megarl.runtime.distributed.rank import end_with_parent
from megarl.runtime.fork.startup import MALLOC
from megarl.runtime.processes import start_child
from megarl.types import UserError
from megarl.workers.failures import FailureCause, WorkerDied
from megarl.workers.ipc import Stream

START_SECONDS = 120.0  # for a process to import the user's code
MAX_ERROR = 400  # characters


@dataclass(frozen=True)
class Command:
    """A module to run, additional environment variables, and the file for its output (None: dropped)."""

    module: str
    variables: dict[str, str] = field(default_factory=dict)
    log: Path | None = None


@dataclass(frozen=True)
class Child:
    """A started process, as its node presents it."""

    connected: socket.socket
    kill: Callable[[], object]  # kills its process group
    ended: Callable[[], Awaitable[WorkerDied]]  # after `kill`: how it ended
    pid: int | None = None  # if it is on this node


class Node(Protocol):
    """A machine that processes are started on."""

    name: str

    async def spawn(self, command: Command) -> Child:
        """Start a process, from any event loop. Raises WorkerDied."""


class ThisNode:
    name = "this node"

    async def spawn(self, command: Command) -> Child:
        ours, theirs = socket.socketpair()
        group = ProcessGroup(command, theirs)

        async def ended() -> WorkerDied:
            return group.kill()

        return Child(ours, group.kill, ended, group.pid)


HERE = ThisNode()


class ProcessGroup:
    """A child of this process, and all that it starts."""

    def __init__(self, command: Command, connected: socket.socket) -> None:
        # A rank's malloc settings are for processes that give their memory back.
        plain = {"GLIBC_TUNABLES": ""} if os.environ.get("GLIBC_TUNABLES") == MALLOC else {}
        variables = plain | command.variables
        self._process = start_child(
            command.module, connected=connected, log=command.log, variables=variables, start_new_session=True
        )
        self.pid = self._process.pid

    def kill(self) -> WorkerDied:
        """Kill the group, and return how the child has ended."""
        if self._process.returncode is None:  # the group's id can't be reused before its leader is reaped
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
        return WorkerDied.from_exit(self._process.wait())


@dataclass(frozen=True)
class Setup:
    folder: str  # where megarl was started
    files: Mapping[str, bytes]  # the user's, as they were then
    settings: Any  # for the child's `load`


@dataclass(frozen=True)
class Loaded:
    about: Any


@dataclass(frozen=True)
class Refused:
    reason: str
    by_mistake: bool  # of the user; otherwise the process has failed


class UserProcess:
    """A process that has loaded its code. `about` is what it has said of that code."""

    def __init__(self, child: Child, stream: Stream) -> None:
        self._child, self.stream = child, stream
        self.about: Any = None

    @classmethod
    async def start(cls, node: Node, command: Command, files: Snapshot, settings: Any) -> UserProcess:
        """Raises UserError if the process can't use the user's code, and WorkerDied if it ends or hangs first."""
        child = await node.spawn(command)
        try:
            process = cls(child, await Stream.open(child.connected))
        except BaseException:
            child.kill()
            raise
        try:
            process.stream.send(Setup(files.folder, files.contents, settings))
            match await asyncio.wait_for(process.stream.receive(), START_SECONDS):
                case Loaded(about):
                    process.about = about
                case Refused(reason, by_mistake):
                    raise UserError(reason) if by_mistake else WorkerDied(f"failed with {reason}")
        except EOFError:
            raise await process.ended() from None
        except BaseException as error:
            process.kill()
            if isinstance(error, TimeoutError):
                raise WorkerDied(f"was not ready after {START_SECONDS:.0f} s", FailureCause.START_TIMEOUT) from None
            raise
        return process

    def kill(self) -> None:
        """Kill the process and all that it has started. May be called after the event loop is closed."""
        self._child.kill()
        with suppress(RuntimeError):
            self.stream.close()

    async def ended(self) -> WorkerDied:
        """Kill what is left of the process, and return how it ended."""
        self.kill()
        return await self._child.ended()

    def waited(self) -> float:
        """Return the seconds that the process has waited for a core; 0 where that is unknown."""
        return waited_for_core(self._child.pid) if self._child.pid else 0.0


def waited_for_core(pid: int) -> float:
    try:
        return int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9
    except (OSError, ValueError, IndexError):  # the process is gone, or the kernel doesn't report it
        return 0.0


def join_parent(loop: asyncio.AbstractEventLoop, load: Callable[[Any], tuple[Any, Any]]) -> tuple[Stream, Any]:
    """In the child: return the connection and the code that `load` returns, or exit.

    `load(settings)` returns the code and what to tell the parent of it, or raises Unusable. No loop is running
    meanwhile, so a module may call asyncio.run as it is imported.
    """
    end_with_parent()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent decides when to stop
    descriptor, nothing = int(sys.argv.pop()), os.open(os.devnull, os.O_RDWR)
    os.set_inheritable(descriptor, False)
    os.register_at_fork(after_in_child=lambda: os.dup2(nothing, descriptor, False))  # a fork would hide this one's end
    asyncio.set_event_loop(loop)
    stream = loop.run_until_complete(Stream.open(socket.socket(fileno=descriptor)))
    setup: Setup = loop.run_until_complete(stream.receive())
    with suppress(OSError):  # another node may lack the folder; built-in code doesn't need it
        os.chdir(setup.folder)
    import_as_they_were(setup.files)
    try:
        code, about = load(setup.settings)
    except Unusable as reason:
        stream.send(Refused(str(reason)[:MAX_ERROR], by_mistake=True))
    except Exception as error:
        stream.send(Refused(f"{type(error).__name__}: {first_line(error)}"[:MAX_ERROR], by_mistake=False))
    else:
        stream.send(Loaded(about))
        return stream, code
    with suppress(EOFError):
        loop.run_until_complete(stream.receive())  # until the parent has read it
    os._exit(1)
