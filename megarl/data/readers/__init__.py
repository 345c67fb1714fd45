"""Read the rows of one file. Its first bytes decide its compression and format; its extension only marks CSV."""

import re
from collections.abc import Collection, Iterator
from itertools import islice

from megarl.data.columns import Row, has
from megarl.data.readers.arrow import arrow_rows, parquet_rows
from megarl.data.readers.delimited import delimited_rows
from megarl.data.readers.json_text import json_lines, json_values
from megarl.data.readers.streams import DataFile
from megarl.types import UserError

FORMATS = {
    **dict.fromkeys(("jsonl", "ndjson"), "jsonl"),
    "json": "json",
    **dict.fromkeys(("csv", "tsv"), "csv"),
    "parquet": "parquet",
    "arrow": "arrow",
}
EXTENSION = re.compile(rf"\.({'|'.join(FORMATS)})(\.(gz|gzip|zst|zstd|bz2|xz))?\Z", re.IGNORECASE)
EXPECTED = "JSONL, JSON, CSV, TSV, Parquet or Arrow"
OTHERS = {
    b"PK\x03\x04": "a zip archive or an Excel workbook; unpack it, or save the sheet as CSV",
    b"\xd0\xcf\x11\xe0": "an Excel workbook; save the sheet as CSV",
}


def format_of(name: str) -> str | None:
    """Return the format that a file's name announces, if any."""
    found = EXTENSION.search(name)
    return FORMATS[found[1].lower()] if found else None


def rows_of(file: DataFile, expected: Collection[str] = ()) -> Iterator[tuple[int, Row]]:
    """Yield (number, row): the line in JSONL and CSV, otherwise the position, from 1. Raises UserError.

    `expected` columns help to find the header of a CSV file, and the rows inside a JSON object.
    """
    named, magic = format_of(file.path.name), file.start[:8]
    if other := OTHERS.get(magic[:4]):
        raise UserError(f"{file.path} is {other}")
    if magic.startswith(b"PAR1") or named == "parquet":
        return parquet_rows(file)
    if magic.startswith((b"ARROW1\0\0", b"\xff\xff\xff\xff")) or named == "arrow":
        return arrow_rows(file)
    start = file.start_text.lstrip()
    if named == "csv" and not start.startswith('{"'):
        return delimited_rows(file, expected)
    spans_lines = start.startswith("[") or re.match(r"\{[ \t]*[\r\n]", start) or re.match(r"[^\r\n]*\}\r\{", start)
    rows = json_values(file) if named == "json" or spans_lines else json_lines(file)
    is_jsonl = named == "jsonl" and not spans_lines  # its only line is a row, whatever lists that has
    return rows if is_jsonl or start.startswith("[") else _unwrapped(rows, expected)


def _unwrapped(rows: Iterator[tuple[int, Row]], expected: Collection[str]) -> Iterator[tuple[int, Row]]:
    """Yield the rows. If a file's only object is a wrapper, its list holds the rows: it has one list of objects, and
    these have an expected column, which it lacks itself."""
    for number, first in islice(rows, 1):
        lists = [value for value in first.values() if value and isinstance(value, list) and isinstance(value[0], dict)]
        is_list_of_rows = len(lists) == 1 and all(isinstance(item, dict) for item in lists[0])
        is_row = not is_list_of_rows or _has_any(first, expected) or not _has_any(lists[0][0], expected)
        following = [] if is_row else [*islice(rows, 1)]
        yield from [(number, first), *following] if is_row or following else enumerate(lists[0], 1)
    yield from rows


def _has_any(row: Row, columns: Collection[str]) -> bool:
    return any(has(row, column) for column in columns)
