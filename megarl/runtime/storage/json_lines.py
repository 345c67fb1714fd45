"""Read JSON lines that a crash may have cut off, or that are still being written."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any


def intact_records(lines: Iterable[str | bytes], convert: Callable[[Any], Any] = lambda value: value) -> list[Any]:
    """Return each line's converted value. Lines that aren't JSON, or whose value fails in `convert`, are left out."""
    records = []
    for line in lines:
        with suppress(ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError):
            records.append(convert(json.loads(line)))
    return records
