"""Whether an agent's exception can be the policy's mistake, for environment.error_score."""

from __future__ import annotations

from collections.abc import Iterator

# Base classes of the errors of networks, in Python, httpx, aiohttp, requests, and OpenAI's and Anthropic's clients.
OF_NETWORKS = {"ConnectionError", "TimeoutError", "URLError", "TransportError", "ClientConnectionError", "Timeout"}
OF_NETWORKS |= {"APIConnectionError", "gaierror"}


class SharedClient(Exception):
    """Several episodes have used one episode's endpoint."""


def is_of_infrastructure(error: BaseException) -> bool:
    """Return whether an error comes from a network, a server or the machine, however a library has wrapped it."""
    for one in _with_causes(error, set()):
        status = getattr(getattr(one, "response", one), "status_code", None) or getattr(one, "status", None)
        if isinstance(status, int) and status >= 400:  # also the chat endpoint's, for what it doesn't support
            return True
        if isinstance(one, MemoryError | ImportError | SharedClient) or OF_NETWORKS & {
            kind.__name__ for kind in type(one).__mro__
        }:
            return True
    return False


def _with_causes(error: BaseException | None, seen: set[int]) -> Iterator[BaseException]:
    if error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        members = getattr(error, "exceptions", None)
        for inner in (error.__cause__ or error.__context__, *(members if isinstance(members, tuple) else ())):
            yield from _with_causes(inner, seen)
