"""Rows of typed tables: Parquet files, and Arrow files such as those of `save_to_disk`."""

import json
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import repeat
from typing import Any

import numpy as np

from megarl.data.columns import ArrowRow, Row
from megarl.data.readers import limits
from megarl.data.readers.streams import DataFile
from megarl.runtime.messages.error_text import first_line
from megarl.runtime.messages.terminal import shortened
from megarl.types import UserError

BATCH_ROWS, BATCH_BYTES = 1024, 1 << 25  # at most so much is decoded at a time, unless one row is larger
Convert = Callable[[Any], Any]


def parquet_rows(file: DataFile) -> Iterator[tuple[int, Row]]:
    if file.is_compressed:
        raise UserError(f"{file.path} is compressed as a whole, which Parquet files can't be; decompress it")
    return _rows(file, "Parquet", _parquet_batches(file))


def arrow_rows(file: DataFile) -> Iterator[tuple[int, Row]]:
    return _rows(file, "Arrow", _arrow_batches(file))


def _parquet_batches(file: DataFile) -> Iterator[Any]:
    import pyarrow.parquet

    with pyarrow.parquet.ParquetFile(file.path, buffer_size=1 << 20, pre_buffer=False) as table:
        metadata, read = table.metadata, 0
        for index in range(metadata.num_row_groups):
            group = metadata.row_group(index)
            if not (count := group.num_rows):
                continue
            where = f"{file.path}:{read + 1}" if count == 1 else f"{file.path}: a row of {read + 1} to {read + count}"
            values = sum(group.column(i).num_values for i in range(group.num_columns))
            is_too_large = group.total_byte_size > count * limits.MAX_SIZE
            if is_too_large or values > count * limits.MAX_VALUES:  # its other rows can't be decoded without that one
                read += count
                error = limits.too_large(where) if is_too_large else limits.too_many_values(where)
                yield from repeat(limits.SkippedRow(error), count)
                continue
            # A value that repeats is stored once, so the group's size can understate that of its rows.
            first = next(table.iter_batches(1, [index], use_threads=False)).nbytes
            size = BATCH_BYTES // max(group.total_byte_size // count, first, 1)
            for batch in table.iter_batches(min(max(size, 1), BATCH_ROWS), [index], use_threads=False):
                read += batch.num_rows
                file.share = read / metadata.num_rows
                yield batch


def _arrow_batches(file: DataFile) -> Iterator[Any]:
    import pyarrow.ipc

    with file.binary() as stream:
        if file.start.startswith(b"ARROW1"):
            table = pyarrow.ipc.open_file(stream)
            yield from map(table.get_batch, range(table.num_record_batches))
        else:
            yield from pyarrow.ipc.open_stream(stream)


def _rows(file: DataFile, kind: str, batches: Iterable[Any]) -> Iterator[tuple[int, Row]]:
    import pyarrow

    number, convert = 0, None
    try:
        for batch in batches:
            if isinstance(batch, limits.SkippedRow):
                number += 1
                yield number, batch
                continue
            if convert is None:
                convert = row_converter(str(file.path), batch.schema)
            for part in _parts(batch):
                if part.nbytes > limits.MAX_SIZE and part.num_rows == 1:
                    number += 1
                    yield number, limits.SkippedRow(limits.too_large(f"{file.path}:{number}"))
                    continue
                for row in part.to_pylist():
                    number += 1
                    yield number, convert(row)
    except UserError:
        raise
    except (pyarrow.ArrowException, OSError, ValueError, OverflowError, RecursionError) as error:
        reason = shortened(first_line(error), 200)
        raise UserError(f"{file.path} is not a readable {kind} file: {reason} (after row {number})") from None


def _parts(batch: Any) -> Iterator[Any]:
    """Halve a batch until its parts are small enough to become Python objects."""
    if batch.num_rows <= 1 or batch.num_rows <= BATCH_ROWS and batch.nbytes <= BATCH_BYTES:
        yield batch
    else:
        yield from _parts(batch.slice(0, batch.num_rows // 2))
        yield from _parts(batch.slice(batch.num_rows // 2))


def row_converter(where: str, schema: Any, decode_json: bool = True) -> Callable[[Row], Row]:
    """Return a function that gives a row's narrow floats their shortest digits, and decodes columns of type JSON."""
    for name, count in Counter(schema.names).most_common(1):
        if count > 1:
            raise UserError(f"{where} has the column {shortened(name)!r} twice; rename one")
    convert = _of_fields(where, schema, decode_json, 1)
    return (lambda row: ArrowRow(convert(row))) if convert else ArrowRow


def _converter(where: str, kind: Any, decode_json: bool, depth: int) -> Convert | None:
    """Return the function for values of an Arrow type other than null; None if they need none."""
    import pyarrow.types as types

    if types.is_float32(kind) or types.is_float16(kind):
        narrow = np.float32 if types.is_float32(kind) else np.float16
        return lambda value: float(str(narrow(value)))
    if getattr(kind, "extension_name", None) == "arrow.json":
        return json.loads if decode_json else None
    if types.is_dictionary(kind):
        return _converter(where, kind.value_type, decode_json, depth)
    if types.is_nested(kind) and depth >= limits.MAX_DEPTH:
        raise limits.too_deep(where)
    if types.is_struct(kind):
        return _of_fields(where, kind, decode_json, depth + 1)
    if types.is_list(kind) or types.is_large_list(kind) or types.is_fixed_size_list(kind):
        inner = _converter(where, kind.value_type, decode_json, depth + 1)
        if inner is not None:
            return lambda items: [None if item is None else inner(item) for item in items]
    return None


def _of_fields(where: str, fields: Iterable[Any], decode_json: bool, depth: int) -> Convert | None:
    found = {field.name: inner for field in fields if (inner := _converter(where, field.type, decode_json, depth))}

    def convert(row: Row) -> Row:
        return row | {name: inner(row[name]) for name, inner in found.items() if row.get(name) is not None}

    return convert if found else None
