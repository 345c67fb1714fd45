"""Rows in CSV or TSV. Cells stay text; delimiter and header are found in the first lines."""

import csv
import io
import re
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import chain, islice, zip_longest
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
        if isinstance(cells, limits.TooLarge):
            yield number, limits.SkippedRow(cells)
            continue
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


def _records(file: DataFile, header: _Header) -> Iterator[tuple[int, list[str] | limits.TooLarge]]:
    """Yield (first line, cells) of the records below the header, without blank ones and repeated headers.

    A record over the limits has its error in place of the cells.
    """
    header_line = io.StringIO(file.start_text, newline="").readlines()[header.line - 1]
    is_spaced = f"{header.delimiter} " in header_line  # question, answer
    safe_size = min(limits.MAX_SIZE, limits.MAX_VALUES)  # a record with fewer characters is within both limits
    first = size = 0  # of the record that is being read
    excess: limits.TooLarge | None = None

    def lines() -> Iterator[str]:
        nonlocal first, size, excess
        pieces = _pieces(file, safe_size)
        for number, line in pieces:
            if number <= header.line:
                continue
            first, size = first or number, size + len(line)
            if number == first:
                line = line.removeprefix("\ufeff")
            if size >= safe_size:
                quote = '"' * (number > first)  # only a quoted cell continues on another line
                rest = chain([quote + line], (piece for _, piece in pieces))
                try:
                    where, held = f"{file.path}:{first}", size - len(line) - len(quote)
                    line = _rest_of_record(where, rest, held, header.delimiter, is_spaced).removeprefix(quote)
                except limits.TooLarge as error:
                    line, excess = f"{quote}\n", error.with_traceback(None)  # this line ends the record
            yield line

    try:
        for cells in csv.reader(lines(), delimiter=header.delimiter, skipinitialspace=is_spaced, strict=True):
            if excess or cells != header.cells and not _is_blank(cells):
                yield first, excess or cells
            first, size, excess = 0, 0, None
    except csv.Error as error:
        raise UserError(
            f"{file.path}:{first} has a quote that isn't closed at the end of its cell ({error}); put the whole cell "
            "in double quotes, and double those inside it"
        ) from None


def _pieces(file: DataFile, size: int) -> Iterator[tuple[int, str]]:
    """Yield the lines with their numbers; a line of more than `size` characters comes in several pieces."""
    number, last = 0, "\n"
    with file.text(newline="") as text:
        while piece := text.readline(size):
            if last == "\n" or last == "\r" and piece != "\n":
                number += 1
            last = piece[-1]
            file.check_decoded(number, piece)
            yield number, piece


def _rest_of_record(where: str, pieces: Iterator[str], size: int, delimiter: str, is_spaced: bool) -> str:
    """Return the text of a large record, from the start of a cell, after `size` characters of it have been read.

    The csv module can't pass over a record. This raises TooLarge behind one that exceeds a limit, or csv.Error.
    """
    cell_start = re.escape(delimiter) + " *" * is_spaced
    quoted = re.compile(rf'{cell_start}"(?:[^"]++|"")*+("?)')
    text_after_quote = re.compile(rf'{cell_start}""[^{delimiter}\r\n]')
    kept, values, last_cell = io.StringIO(newline=""), 1, ""
    for piece in pieces:
        size += len(piece)
        if size <= limits.MAX_SIZE:
            kept.write(piece)
        if last_cell == '"' and '"' not in piece:
            continue
        outline = quoted.sub(rf'{delimiter}"\1', delimiter + last_cell + piece)  # quoted cells become "", or " if open
        if text_after_quote.search(outline):
            raise csv.Error(f"{delimiter!r} expected after '\"'")
        values += outline.count(delimiter) - 1
        last_cell = outline.rpartition(delimiter)[2].lstrip(" " * is_spaced)[:2]
        if outline.endswith(("\r", "\n")):
            break
    if last_cell == '"':
        raise csv.Error("unexpected end of data")
    if size > limits.MAX_SIZE:
        raise limits.too_large(where)
    if values > limits.MAX_VALUES:
        raise limits.too_many_values(where)
    return kept.getvalue()


def _numeric_columns(file: DataFile, header: _Header, names: list[str]) -> tuple[str, ...]:
    """Return the columns whose cells are all plain numbers or empty. This reads the file until none is left."""
    left, filled = set(range(len(names))), set[int]()
    with suppress(UserError):  # reported when that row's turn comes
        for _, cells in _records(file, header):
            if isinstance(cells, limits.TooLarge):
                continue
            given = [i for i in left if i < len(cells) and cells[i]]
            filled.update(given)
            left.difference_update([i for i in given if not NUMBER.fullmatch(cells[i])])
            if not left:
                break
    return tuple(names[i] for i in sorted(left & filled))


def _is_blank(cells: list[str]) -> bool:
    return not any(map(str.strip, cells))
