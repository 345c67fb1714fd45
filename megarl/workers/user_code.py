"""The start of a worker that runs a reward or an environment, at both ends.

The parent sends the user's files and the worker's settings. The worker loads its code, and answers with a description
of it or with an error; all later messages are its own module's. It imports only the standard library.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from megarl.plugins.loader import Unusable, fork_by_default
from megarl.plugins.snapshot import Snapshot
from megarl.runtime.distributed.rank import end_with_parent
from megarl.runtime.messages.error_text import typed_line
from megarl.types import ServiceDown, UserError
from megarl.workers.failures import FailureCause, WorkerDied
from megarl.workers.ipc import Stream

if TYPE_CHECKING:
    from megarl.workers.process import WorkerHandle

START_SECONDS = 600.0  # for a worker to import the user's code, which may load a model from a slow file server
MAX_ERROR = 400  # characters


async def load_code(worker: WorkerHandle, files: Snapshot, settings: Any) -> Any:
    """Have a new worker load its code; return what it says of it. Raises UserError if it can't use the user's code, and
    WorkerDied if it ends or hangs first. Then it has been killed."""
    try:
        worker.stream.send((files, settings))
        reply = await asyncio.wait_for(worker.stream.receive(), START_SECONDS)
        if isinstance(reply, Exception):
            raise reply
        return reply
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


def _hide_main_module() -> None:
    """Keep a child that the user's code spawns from importing the worker, which another interpreter doesn't find."""
    main = sys.modules["__main__"]
    main.__spec__ = main.__file__ = None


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
    fork_by_default()
    _hide_main_module()
    asyncio.set_event_loop(loop)
    stream = loop.run_until_complete(Stream.open(socket.socket(fileno=descriptor)))
    try:
        files, settings = loop.run_until_complete(stream.receive())
    except EOFError:  # the run has ended meanwhile, and this node's agent has yet to kill its workers
        os._exit(1)
    try:
        files.enter()
        code, about = load(settings)
    except ServiceDown as down:
        stream.send(down)
    except Unusable as reason:
        stream.send(UserError(str(reason)[:MAX_ERROR]))
    except Exception as error:
        stream.send(WorkerDied(f"failed with {typed_line(error)}"[:MAX_ERROR]))
    else:
        stream.send(about)
        return stream, code
    with suppress(EOFError):
        loop.run_until_complete(stream.receive())  # until the parent has read it
    os._exit(1)
