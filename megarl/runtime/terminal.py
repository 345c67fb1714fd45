"""Show users' text in a terminal as text: control characters escaped, errors limited in length."""

from __future__ import annotations

import re
import sys

# C0 and C1 controls except tab and newline, and the marks that reorder text.
CONTROLS = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069]")
MAX_LINE = 2000  # characters of an error or a warning
MAX_LINES = 40


def printable(text: str) -> str:
    """Return the text with its control characters as Python escapes. Tabs and newlines stay."""
    return CONTROLS.sub(lambda found: ascii(found[0])[1:-1], text)


def shortened(text: str, limit: int = 60) -> str:
    """Return the text, or its two ends if it is longer than `limit`."""
    return text if len(text) <= limit else f"{text[: limit // 2]}...{text[3 - limit // 2 :]}"


def error_lines(message: str) -> list[str]:
    """Return the lines of an error to print: escaped, and limited in length and number."""
    lines = message.removesuffix("\n").split("\n")
    more = [f"and {len(lines) - MAX_LINES} more"] if len(lines) > MAX_LINES else []
    return [printable(shortened(line, MAX_LINE)) for line in lines[:MAX_LINES]] + more


def warn(message: str) -> None:
    print(f"megarl: warning: {printable(shortened(message, MAX_LINE))}", file=sys.stderr)
