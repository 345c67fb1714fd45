"""Write the table of samples as Parquet or JSONL, a batch at a time."""

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
from msgspec.structs import astuple

from megarl.samples.table import StoredSample

BATCH_ROWS, BATCH_TOKENS = 1 << 13, 1 << 22  # a batch ends at the first of these limits
_TYPES = {  # of the columns that aren't text
    **dict.fromkeys(("step", "sample", "tokens"), pa.int64()),
    **dict.fromkeys(("off_policy", "caused_failure", "penalised"), pa.bool_()),
    **dict.fromkeys(("parts", "metrics"), pa.map_(pa.string(), pa.float64())),
    **dict.fromkeys(("images", "extra", "tools", "unread", "turns", "reward_input", "by_token"), pa.json_()),
    "reward": pa.float64(),
    "weight_versions": pa.list_(pa.int64()),
}
SCHEMA = pa.schema([(name, _TYPES.get(name, pa.string())) for name in StoredSample.__struct_fields__])
_encoder = msgspec.json.Encoder()


def write_jsonl(rows: Iterable[Any], path: Path) -> int:
    """Write each row with all of its columns, and return the number of rows."""
    count = 0
    with path.open("wb", buffering=1 << 20) as file:
        for row in rows:
            file.write(_encoder.encode(row) + b"\n")
            count += 1
    return count


def write_parquet(rows: Iterable[StoredSample], path: Path) -> int:
    """Write the rows, and return their number."""
    count = 0
    repeated = ["set", "step", "kind", "task", "status", "finish_reason", "ending"]  # which queries filter by
    with pq.ParquetWriter(path, SCHEMA, use_dictionary=repeated, write_statistics=repeated) as writer:
        for batch in _batches(rows):
            columns = zip(*map(astuple, batch), strict=True)
            writer.write_batch(pa.record_batch([*map(_as_array, columns, SCHEMA.types, strict=True)], schema=SCHEMA))
            count += len(batch)
    return count


def _batches(rows: Iterable[StoredSample]) -> Iterator[list[StoredSample]]:
    batch, tokens = [], 0
    for row in rows:
        batch.append(row)
        tokens += row.tokens + len(row.prompt) // 4
        if len(batch) == BATCH_ROWS or tokens >= BATCH_TOKENS:
            yield batch
            batch, tokens = [], 0
    if batch:
        yield batch


def _as_array(values: tuple[Any, ...], kind: pa.DataType) -> pa.Array:
    if values[0] is None and values.count(None) == len(values):
        return pa.nulls(len(values), kind)
    if kind == pa.json_():
        texts = [None if value is None else _encoder.encode(value) for value in values]
        return pa.ExtensionArray.from_storage(kind, pa.array(texts, pa.string()))
    return pa.array(values, kind)
