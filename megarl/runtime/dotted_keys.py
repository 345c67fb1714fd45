"""Nested mappings as one mapping with dotted keys, such as optim.lr."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any


def flattened(
    values: Mapping[str, Any],
    is_section: Callable[[str, dict[str, Any]], bool] = lambda key, mapping: bool(mapping),
    prefix: str = "",
) -> dict[str, Any]:
    """Return the values by their dotted keys. A mapping that is not a section, by default an empty one, is a value."""
    flat: dict[str, Any] = {}
    for name, value in values.items():
        key = f"{prefix}{name}"
        if isinstance(value, dict) and is_section(key, value):
            flat |= flattened(value, is_section, f"{key}.")
        else:
            flat[key] = value
    return flat
