"""Rows in JSON: one object per line, or an array or sequence of objects, which is parsed one object at a time.

The json module parses each row. ijson can't stream the arrays: it refuses NaN, turns an unpaired surrogate into other
text, and takes quadratic time for a long string.
"""

import json
import re
import sys
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import IO, Any

from megarl.data.columns import LongFloat, Row
from megarl.data.readers import limits
from megarl.data.readers.streams import DataFile
from megarl.runtime.messages.terminal import shortened
from megarl.types import UserError

CHUNK = 1 << 20  # characters read at a time
SPACE = re.compile(r"[ \t\r\n]*")
TOKEN = re.compile(r'"(?:[^"\\]++|\\.)*+(")?|[][{}]', re.DOTALL)  # a string, even an unfinished one, or a bracket
SURROGATE = re.compile(r"\\u[dD][89a-fA-F]")
LONGEST_WORD = len("\\ud835\\udc65")  # a syntax error this near the end of the buffer may be a value that is cut off


class _RepeatedKey(ValueError):
    """A JSON object has the same key twice."""


def _object(pairs: list[tuple[str, Any]]) -> Row:
    row = dict(pairs)
    if len(row) < len(pairs):
        raise _RepeatedKey(Counter(name for name, _ in pairs).most_common(1)[0][0])
    return row


def _float(text: str) -> float:
    value = float(text)
    if value and len(text) <= 18:
        return value
    digits = text.lower().partition("e")[0].replace(".", "").strip("-0")
    return LongFloat(text) if len(digits) > 17 or digits and not value else value


_DECODER = json.JSONDecoder(object_pairs_hook=_object, parse_float=_float)


def json_lines(file: DataFile) -> Iterator[tuple[int, Row]]:
    with file.text(newline="\n") as text:
        for number, line in enumerate(iter(partial(text.readline, limits.MAX_SIZE + 1), ""), 1):
            if len(line) > limits.MAX_SIZE:
                while line and not line.endswith("\n"):
                    line = text.readline(CHUNK)
                yield number, limits.SkippedRow(limits.too_large(f"{file.path}:{number}"))
            elif not line.isspace():
                yield number, _row_of_line(file, number, line)


def _row_of_line(file: DataFile, number: int, line: str) -> Row:
    file.check_decoded(number, line)
    start = _after_space(line, line[0] == "\ufeff")  # files that were joined may each have a byte order mark
    try:
        row, end = _parse(file, number, line, start)
        if (end := _after_space(line, end)) < len(line):
            raise json.JSONDecodeError("Extra data", line, end)
    except limits.TooLarge as error:
        return limits.SkippedRow(error)
    except json.JSONDecodeError as error:
        fix = "" if line.startswith("{", start) or number > 1 else ", or a file name that ends in .csv or .tsv"
        if "escape" in error.msg:
            fix = ", with every backslash of a text doubled"
        what = f"is not JSON ({error.msg.removesuffix(' at')} at column {error.pos + 1})"
        raise UserError(f"{file.path}:{number} {what}; expected one JSON object per line{fix}") from None
    return row


def json_values(file: DataFile) -> Iterator[tuple[int, Row]]:
    with file.text(newline="") as text:
        buffer, number = _Buffer(file, text), 0
        in_array = buffer.take("[")
        while buffer.next_character() not in ("", "]" * in_array):
            if in_array and number and not buffer.take(","):
                raise buffer.refusal("Expecting ',' or ']'", buffer.place)
            number += 1
            try:
                row = buffer.row(number)
            except limits.TooLarge as error:
                if not buffer.skip_row() or number == 1 and not buffer.next_character():
                    raise  # a lone object may be a wrapper of all rows
                row = limits.SkippedRow(error)
            yield number, row
        if in_array and not buffer.take("]"):
            raise UserError(f"{file.path} ends after row {number}, inside its array; copy or download it again")
        if buffer.next_character():
            raise buffer.refusal("Extra data after the array", buffer.place)


class _Buffer:
    """The part of a text that is being parsed."""

    def __init__(self, file: DataFile, stream: IO[str]) -> None:
        self._file, self._stream = file, stream
        self._text, self.place = "", 0
        self._lines = 0  # before the buffer

    def next_character(self) -> str:
        """Skip white space; return the next character, or an empty string at the end."""
        self.place = _after_space(self._text, self.place)
        while self.place == len(self._text) and self._read(CHUNK):
            self.place = _after_space(self._text, self.place)
        return self._text[self.place : self.place + 1]

    def take(self, character: str) -> bool:
        found = self.next_character() == character
        self.place += found
        return found

    def row(self, number: int) -> Row:
        self.next_character()
        while True:
            try:
                row, end = _parse(self._file, number, self._text, self.place)
            except json.JSONDecodeError as error:
                held = len(self._text) - self.place
                is_cut = error.msg.startswith("Unterminated") or error.pos >= len(self._text) - LONGEST_WORD
                if is_cut and held >= limits.MAX_SIZE:
                    raise limits.too_large(f"{self._file.path}:{number}") from None
                message, offset = error.msg, error.pos - self.place
            else:
                self._file.check_decoded(number, self._text[self.place : end])
                self.place = end
                return row
            if not is_cut or not self._read(min(max(3 * held, CHUNK), limits.MAX_SIZE - held)):
                raise self.refusal(message, self.place + offset)

    def skip_row(self) -> bool:
        """Move behind the row that begins here, holding a chunk at a time. Return whether it has an end."""
        depth = 0
        while True:
            open_string = ""
            for token in TOKEN.finditer(self._text, self.place):
                first = self._text[token.start()]
                if first == '"' and not token[1]:
                    open_string = first + self._text[token.end() :]  # with a backslash that the chunk ends in
                    break
                depth += (first in "[{") - (first in "]}")
                if not depth:
                    self.place = token.end()
                    return True
            self._lines += self._text.count("\n")
            self._text, self.place = open_string, 0
            if not self._read(CHUNK):
                return False

    def refusal(self, message: str, place: int) -> UserError:
        line = self._lines + self._text.count("\n", 0, place) + 1
        return UserError(
            f"{self._file.path} is not JSON ({message.removesuffix(' at')} in line {line}); expected an array of "
            "objects, or one object per line"
        )

    def _read(self, size: int) -> bool:
        more = self._stream.read(size)
        if more:
            self._lines += self._text.count("\n", 0, self.place)
            self._text, self.place = self._text[self.place :] + more, 0
        return bool(more)


def _after_space(text: str, place: int) -> int:
    return SPACE.match(text, place).end()  # type: ignore[union-attr]


def _parse(file: DataFile, number: int, text: str, start: int) -> tuple[Row, int]:
    """Return the object that begins at `start`, and its end. Raises JSONDecodeError, or UserError for another fault."""
    where = f"{file.path}:{number}"
    if len(text) - start > 2 * limits.MAX_OBJECTS:
        _check_values(where, text, start)
    try:
        row, end = _DECODER.raw_decode(text, start)
    except json.JSONDecodeError:
        raise
    except RecursionError:
        raise limits.too_deep(where) from None
    except _RepeatedKey as error:
        raise UserError(f"{where} has the key {shortened(error.args[0])!r} twice; keep one") from None
    except ValueError:  # int() limits the number of digits
        digits = sys.get_int_max_str_digits()
        raise UserError(f"{where} has an integer of more than {digits} digits; write it as a string") from None
    if not isinstance(row, dict):
        raise UserError(f"{where} is not a JSON object; expected one for each row")
    if text.count("[", start, end) + text.count("{", start, end) > limits.MAX_DEPTH:
        limits.check_depth(where, row)
    if SURROGATE.search(text, start, end):
        try:
            json.dumps(row, ensure_ascii=False).encode()
        except UnicodeEncodeError:
            raise UserError(f"{where} has an unpaired surrogate (\\ud800 to \\udfff); remove it") from None
    return row, end


def _check_values(where: str, text: str, start: int) -> None:
    """Count the values of the row at `start` without building them. Raises UserError if they exceed the limits."""
    values = objects = depth = 0
    for token in TOKEN.finditer(text, start):
        begin, end = token.span()
        values += text.count(",", start, begin)
        start, first = end, text[begin]
        depth += (first in "[{") - (first in "]}")
        objects += first not in "]}"
        if depth > limits.MAX_DEPTH:
            raise limits.too_deep(where)
        if depth <= 0 or objects > limits.MAX_OBJECTS:
            break
    else:
        values += text.count(",", start)
    if values > limits.MAX_VALUES or objects > limits.MAX_OBJECTS:
        raise limits.too_many_values(where)
