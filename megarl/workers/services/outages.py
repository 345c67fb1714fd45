"""Whether an exception of the user's code comes from a network, a server or the machine, and not from a response."""

from __future__ import annotations

import errno
from collections.abc import Iterator

# Base classes of the errors of networks, in Python, httpx, aiohttp, requests, and OpenAI's and Anthropic's clients.
OF_NETWORKS = {"ConnectionError", "TimeoutError", "URLError", "TransportError", "ClientConnectionError"}
OF_NETWORKS |= {"APIConnectionError", "ConnectTimeout", "ReadTimeout", "gaierror"}
_OF_MACHINES = (errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EIO)


def is_of_infrastructure(
    error: BaseException, also: tuple[type[Exception], ...] = (), policys_status: int | None = None
) -> bool:
    """Return whether an error comes from a network, a server or the machine, however a library has wrapped it.

    `also`: further types of such errors. `policys_status`: an HTTP status that a turn of the policy has just caused.
    """
    for cause in _with_causes(error, set()):
        status = getattr(getattr(cause, "response", cause), "status_code", None) or getattr(cause, "status", None)
        if isinstance(status, int) and 400 <= status != policys_status:  # also the chat endpoint's own refusals
            return True
        if isinstance(cause, OSError) and cause.errno in _OF_MACHINES:
            return True
        if isinstance(cause, (MemoryError, ImportError, *also)):
            return True
        if OF_NETWORKS & {kind.__name__ for kind in type(cause).__mro__}:
            return True
    return False


def _with_causes(error: BaseException | None, seen: set[int]) -> Iterator[BaseException]:
    if error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        members = getattr(error, "exceptions", None)
        for inner in (error.__cause__ or error.__context__, *(members if isinstance(members, tuple) else ())):
            yield from _with_causes(inner, seen)
