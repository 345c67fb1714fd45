"""Whether an exception of the user's code comes from a server, from the machine, or from its work on a response.

A timeout or a broken pipe can come from any of these, so its traceback decides.
"""

from __future__ import annotations

import dis
import errno
from collections.abc import Iterator
from enum import Enum
from types import TracebackType

from megarl.workers.services.network_waits import waits_for_network

# Base classes of the errors of networks, in Python, httpx, aiohttp, requests, and OpenAI's and Anthropic's clients.
_OF_CLIENTS = {"ConnectionError", "URLError", "TransportError", "ClientConnectionError"}
_OF_CLIENTS |= {"APIConnectionError", "ConnectTimeout", "ReadTimeout", "gaierror"}
_OF_NETWORKS = (errno.ETIMEDOUT, errno.ENETDOWN, errno.ENETUNREACH, errno.EHOSTDOWN, errno.EHOSTUNREACH)
_OF_MACHINES = (errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EIO)
_OF_PIPES = ("subprocess", "multiprocessing", "asyncio.subprocess", "asyncio.streams", "asyncio.unix_events")


class Origin(Enum):
    RESPONSE = "the code's own work, which a response can have made fail"
    SERVER = "a network or a server, which may come back"
    MACHINE = "the machine or its installation"


def origin_of(
    error: BaseException,
    also: tuple[type[Exception], ...] = (),
    policys_status: int | None = None,
    is_waiting: bool = False,
) -> Origin:
    """Return where an error comes from, however a library has wrapped it.

    Args:
        also: further types of the machine's errors.
        policys_status: an HTTP status that a turn of the policy has just caused.
        is_waiting: the code was waiting for a server in another thread or task, which no traceback shows.
    """
    for cause in _with_causes(error, set()):
        status = getattr(getattr(cause, "response", cause), "status_code", None) or getattr(cause, "status", None)
        if isinstance(status, int) and status >= 400:  # also the chat endpoint's own refusals
            if status != policys_status:
                return Origin.SERVER
        elif isinstance(cause, (MemoryError, ImportError, *also)) or getattr(cause, "errno", None) in _OF_MACHINES:
            return Origin.MACHINE
        elif _is_of_network(cause) or (is_waiting and _is_timeout(cause)):
            return Origin.SERVER
    return Origin.RESPONSE


def _is_of_network(error: BaseException) -> bool:
    trace = [*_entries(error.__traceback__)]
    is_bad_argument = isinstance(error, (ValueError, TypeError)) or type(error).__name__ == "InvalidURL"
    if not is_bad_argument and any(waits_for_network(entry.tb_frame) for entry in trace):
        return True  # whatever a signal handler or a cancellation has raised there
    if getattr(error, "errno", None) in _OF_NETWORKS:
        return True
    is_of_system_call = bool(trace) and not _is_raise(trace[-1])
    if type(error) is TimeoutError:
        return is_of_system_call and bool(error.args)  # a socket's; asyncio's has no message
    if isinstance(error, (BrokenPipeError, ConnectionResetError)) and trace:  # perhaps a child process has ended
        is_piped = trace[-1].tb_frame.f_globals.get("__name__", "").startswith(_OF_PIPES)
        return not (is_piped or (is_of_system_call and isinstance(error, BrokenPipeError)))
    return bool(_OF_CLIENTS & {kind.__name__ for kind in type(error).__mro__})


def _is_timeout(error: BaseException) -> bool:
    names = (kind.__name__ for kind in type(error).__mro__)
    return any("Timeout" in name or name in ("CancelledError", "FunctionTimedOut") for name in names)


def _is_raise(entry: TracebackType) -> bool:
    return dis.opname[entry.tb_frame.f_code.co_code[entry.tb_lasti]] == "RAISE_VARARGS"


def _entries(entry: TracebackType | None) -> Iterator[TracebackType]:
    while entry:
        yield entry
        entry = entry.tb_next


def _with_causes(error: BaseException | None, seen: set[int]) -> Iterator[BaseException]:
    if error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        members = getattr(error, "exceptions", None)
        for inner in (error.__cause__ or error.__context__, *(members if isinstance(members, tuple) else ())):
            yield from _with_causes(inner, seen)
