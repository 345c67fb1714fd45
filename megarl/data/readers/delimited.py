"""Rows in CSV or TSV. Cells stay text; delimiter and header are found in the first lines."""

import csv
import io
import re
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import islice, zip_longest
from typing import NamedTuple

from megarl.data.columns import Row, TextRow, folded
from megarl.data.readers import limits
from megarl.data.readers.streams import DataFile
from megarl.runtime.messages.terminal import shortened
from megarl.types import UserError

DELIMITERS = ",;\t|"
SAMPLE = 50  # non-blank records in which the header is sought
# Numbers that lose nothing as int or float: no leading or trailing zero, at most 18 or 15 digits.
NUMBER = re.compile(r"(?!-0\Z)-?(0|[1-9][0-9]{0,17})|-?(?=[0-9.]{3,16}\Z)(0|[1-9][0-9]*)\.([0-9]*[1-9]|0)")


class _Header(NamedTuple):
    """A record that may be the header, if the file has this delimiter."""

    delimiter: str
    line: int  # where it ends
    cells: list[str]
    score: tuple[int, int]  # how many expected columns it has, and how many records are as wide


def delimited_rows(file: DataFile, expected: Collection[str]) -> Iterator[tuple[int, Row]]:
    csv.field_size_limit(max(csv.field_size_limit(), limits.MAX_SIZE))
    header = _find_header(file, {folded(name) for name in expected})
    if header is None:
        return
    names = _names(file, header)
    numeric = _numeric_columns(file, header, names)
    for number, cells in _records(file, header):
        if len(cells) > len(names) and any(cell.strip() for cell in cells[len(names) :]):
            raise UserError(
                f"{file.path}:{number} has {len(cells)} cells, but the header has {len(names)}; put a cell that "
                f"contains {header.delimiter!r} in double quotes"
            )
        row = TextRow(zip_longest(names, cells[: len(names)], fillvalue=""))
        row.numeric = numeric
        yield number, row


def _find_header(file: DataFile, expected: set[str]) -> _Header | None:
    """Return the header; None for a blank file. Raises UserError if two delimiters fit equally well."""
    usual = "\t" if ".tsv" in file.path.name.lower() else ","
    found = [_header_with(file.start_text, delimiter, expected) for delimiter in dict.fromkeys(usual + DELIMITERS)]
    headers = sorted((header for header in found if header), key=lambda header: header.score, reverse=True)
    if len(headers) > 1 and headers[0].score == headers[1].score and not headers[0].score[0] and headers[0].score[1]:
        first, second = (header.delimiter for header in headers[:2])
        raise UserError(f"{file.path}: both {first!r} and {second!r} could separate its columns; quote the cells")
    return headers[0] if headers else None


def _header_with(text: str, delimiter: str, expected: set[str]) -> _Header | None:
    """Return the first record with most expected columns; without any, the first that is as wide as most records."""
    reader = csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True)
    records = list(islice(((reader.line_num, cells) for cells in reader if not _is_blank(cells)), SAMPLE))
    if not records:
        return None
    widths = Counter(len(cells) for _, cells in records)
    usual = max(widths, key=lambda width: (width > 1, widths[width], width))

    def rank(record: tuple[int, list[str]]) -> tuple[int, bool]:
        cells = record[1]
        is_table = len(cells) >= usual and sum(bool(cell.strip()) for cell in cells) > 1
        return len(expected & {folded(cell) for cell in cells}), is_table

    line, cells = max(records, key=rank)
    return _Header(delimiter, line, cells, (rank((line, cells))[0], widths[len(cells)] if len(cells) > 1 else 0))


def _names(file: DataFile, header: _Header) -> list[str]:
    names = [cell.strip() for cell in header.cells]
    while not names[-1]:
        names.pop()
    names = [name or f"Unnamed: {i}" for i, name in enumerate(names)]  # as pandas calls its index
    name, count = Counter(names).most_common(1)[0]
    if count > 1:
        raise UserError(f"{file.path}:{header.line} has the column {shortened(name)!r} twice; rename one")
    return names


def _records(file: DataFile, header: _Header) -> Iterator[tuple[int, list[str]]]:
    """Yield (first line, cells) of the records below the header, without blank ones and repeated headers."""
    first = size = delimiters = 0  # of the record that is being read

    def lines() -> Iterator[str]:
        nonlocal first, size, delimiters
        for number, line in file.lines(newline=""):
            if number <= header.line:
                continue
            first, size, delimiters = first or number, size + len(line), delimiters + line.count(header.delimiter)
            if size > limits.MAX_SIZE:
                raise limits.too_large(f"{file.path}:{first}")
            if delimiters > limits.MAX_VALUES:
                raise limits.too_many_values(f"{file.path}:{first}")
            yield line.removeprefix("\ufeff") if number == first else line

    header_line = io.StringIO(file.start_text, newline="").readlines()[header.line - 1]
    is_spaced = f"{header.delimiter} " in header_line  # question, answer
    try:
        for cells in csv.reader(lines(), delimiter=header.delimiter, skipinitialspace=is_spaced, strict=True):
            if cells != header.cells and not _is_blank(cells):
                yield first, cells
            first = size = delimiters = 0
    except csv.Error as error:
        raise UserError(
            f"{file.path}:{first} has a quote that isn't closed at the end of its cell ({error}); put the whole cell "
            "in double quotes, and double those inside it"
        ) from None


def _numeric_columns(file: DataFile, header: _Header, names: list[str]) -> tuple[str, ...]:
    """Return the columns whose cells are all plain numbers or empty. This reads the file until none is left."""
    left, filled = set(range(len(names))), set[int]()
    with suppress(UserError):  # reported when that row's turn comes
        for _, cells in _records(file, header):
            given = [i for i in left if i < len(cells) and cells[i]]
            filled.update(given)
            left.difference_update([i for i in given if not NUMBER.fullmatch(cells[i])])
            if not left:
                break
    return tuple(names[i] for i in sorted(left & filled))


def _is_blank(cells: list[str]) -> bool:
    return not any(map(str.strip, cells))
