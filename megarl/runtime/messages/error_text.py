"""An exception as one line of a message, without secrets."""

from __future__ import annotations

from megarl.runtime.messages.secrets import redacted


def first_line(error: BaseException) -> str:
    """Return the first line of an error's message, or the name of its type if it has no message."""
    lines = str(error).strip().splitlines()
    return redacted(lines[0]) if lines else type(error).__name__


def typed_line(error: BaseException) -> str:
    """Return an error's type with the first line of its message, such as "KeyError: 'answer'"."""
    name = type(error).__name__
    return f"{name}: {first_line(error)}" if str(error).strip() else name
