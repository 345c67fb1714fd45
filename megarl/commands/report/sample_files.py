"""Read single groups of a samples file, which may be far larger than a report. A group's lines follow each other."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import IO

from megarl.samples.reader import SampleFile, parse_line
from megarl.samples.table import StoredGroup, StoredSample


def key_of(row: StoredSample) -> tuple[str, str]:
    return row.set, row.prompt_id


def group_at(file: SampleFile, offset: int) -> tuple[StoredGroup, int]:
    """Return the group that begins at this offset, and where the next begins; no rows at the end of the file."""
    group: StoredGroup = []
    with file.path.open("rb") as opened:
        opened.seek(offset)
        for start, row in _rows(opened, file):
            if group and key_of(row) != key_of(group[0]):
                return group, start
            group.append(row)
        return group, opened.tell()


def find_group(file: SampleFile, is_before: Callable[[StoredSample], bool]) -> int:
    """Return the offset of the first row that isn't before the wanted group, by bisection."""
    with file.path.open("rb") as opened:
        low, high = 0, file.path.stat().st_size  # `low` is the start of a line, and no row before it is wanted
        while low < high:
            middle = (low + high) // 2
            opened.seek(max(middle - 1, 0))
            if middle:
                opened.readline()
            _, row = next(_rows(opened, file), (0, None))
            low, high = (opened.tell(), high) if row and is_before(row) else (low, middle)
        return low


def _rows(opened: IO[bytes], file: SampleFile) -> Iterator[tuple[int, StoredSample]]:
    """Yield the readable rows from the file's position on, each with the offset of its line."""
    while line := opened.readline():
        with suppress(ValueError):
            yield from ((opened.tell() - len(line), row) for row in parse_line(line, file))
