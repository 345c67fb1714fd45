"""The start of a worker that runs a reward or an environment, at both ends.

The parent sends `Setup`. The worker loads what it is to run, and answers `Loaded` or `LoadFailed`; all later messages
are its own module's. It imports no torch.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from megarl.plugins.loader import Unusable, first_line
from megarl.plugins.snapshot import Snapshot, import_as_they_were
from megarl.runtime.distributed.rank import end_with_parent
from megarl.types import UserError
from megarl.workers.failures import FailureCause, WorkerDied
from megarl.workers.ipc import Stream
from megarl.workers.process import WorkerHandle

START_SECONDS = 120.0  # for a worker to import the user's code
MAX_ERROR = 400  # characters


@dataclass(frozen=True)
class Setup:
    folder: str  # where megarl was started
    files: Mapping[str, bytes]  # the user's, as they were then
    settings: Any  # for the child's `load`


@dataclass(frozen=True)
class Loaded:
    about: Any


@dataclass(frozen=True)
class LoadFailed:
    reason: str
    by_mistake: bool  # of the user; otherwise the process has failed


async def load_code(worker: WorkerHandle, files: Snapshot, settings: Any) -> Any:
    """Have a new worker load its code; return what it says of it. Raises UserError if it can't use the user's code, and
    WorkerDied if it ends or hangs first. Then it has been killed."""
    try:
        worker.stream.send(Setup(files.folder, files.contents, settings))
        reply = await asyncio.wait_for(worker.stream.receive(), START_SECONDS)
        if isinstance(reply, LoadFailed):
            raise UserError(reply.reason) if reply.by_mistake else WorkerDied(f"failed with {reply.reason}")
        return reply.about
    except EOFError:
        raise await worker.wait() from None
    except BaseException as error:
        worker.kill()
        if isinstance(error, TimeoutError):
            raise WorkerDied(f"was not ready after {START_SECONDS:.0f} s", FailureCause.START_TIMEOUT) from None
        raise


def waited_for_core(pid: int | None) -> float:
    """Return the seconds that a process has waited for a core; 0 where that is unknown."""
    try:
        return int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9 if pid else 0.0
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
        stream.send(LoadFailed(str(reason)[:MAX_ERROR], by_mistake=True))
    except Exception as error:
        stream.send(LoadFailed(f"{type(error).__name__}: {first_line(error)}"[:MAX_ERROR], by_mistake=False))
    else:
        stream.send(Loaded(about))
        return stream, code
    with suppress(EOFError):
        loop.run_until_complete(stream.receive())  # until the parent has read it
    os._exit(1)
