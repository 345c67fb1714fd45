"""Read single groups of a samples file, which may be far larger than a report. A group's lines follow each other."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Any

from megarl.runtime.formats import migrate_sample

Row = dict[str, Any]


def key_of(row: Row) -> tuple[str, str]:
    return str(row.get("set", "")), str(row["prompt_id"])


def group_at(file: Path, offset: int, needed: set[str]) -> tuple[list[Row], int]:
    """Return the group that begins at this offset, and where the next begins; no rows at the end of the file."""
    group: list[Row] = []
    with file.open("rb") as opened:
        opened.seek(offset)
        for start, row in _rows(opened, needed):
            if group and key_of(row) != key_of(group[0]):
                return group, start
            group.append(row)
        return group, opened.tell()


def find_group(file: Path, needed: set[str], is_before: Callable[[Row], bool]) -> int:
    """Return the offset of the first row that isn't before the wanted group, by bisection."""
    with file.open("rb") as opened:
        low, high = 0, file.stat().st_size  # `low` is the start of a line, and no row before it is wanted
        while low < high:
            middle = (low + high) // 2
            opened.seek(max(middle - 1, 0))
            if middle:
                opened.readline()
            _, row = next(_rows(opened, needed), (0, None))
            low, high = (opened.tell(), high) if row and is_before(row) else (low, middle)
        return low


def _rows(opened: IO[bytes], needed: set[str]) -> Iterator[tuple[int, Row]]:
    """Yield the rows that have all `needed` keys, from the file's position on, each with its offset."""
    while line := opened.readline():
        if (row := parse_row(line.decode(errors="replace"), needed)) is not None:
            yield opened.tell() - len(line), row


def parse_row(line: str, needed: set[str]) -> Row | None:
    """Return the object on a line if it has all `needed` keys. NaN and Infinity become None."""
    try:
        row = migrate_sample(json.loads(line, parse_constant=lambda _: None))
    except ValueError:
        return None
    return row if isinstance(row, dict) and row.keys() >= needed else None
