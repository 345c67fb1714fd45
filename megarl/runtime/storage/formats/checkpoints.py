"""A checkpoint's files.json, which has the size and the hash of each of its files."""

from __future__ import annotations

from typing import Any

UNHASHED = [0, None]  # the entry of a file that can't be verified


def migrate_file_entry(size: Any, digest: Any) -> list[Any]:
    """Return [size, hash]. Up to format 4, a failed read during a save left neither."""
    return UNHASHED if size is None else [int(size), digest]
