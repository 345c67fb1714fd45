"""Limits on one row. They lie above real use, and keep a damaged or hostile file from exhausting memory."""

from typing import Any

from megarl.types import UserError

MAX_SIZE = 128 * 2**20  # characters of a row in a text file, bytes in Parquet and Arrow
MAX_VALUES = 16_000_000
MAX_OBJECTS = 2_000_000  # strings, lists and mappings among the values of a JSON row
MAX_DEPTH = 100


class TooLarge(UserError):
    """A row exceeds a limit on its size."""


class SkippedRow(dict[str, Any]):
    """Holds the place of a row that was too large to read, so that the others keep their numbers."""

    def __init__(self, error: TooLarge) -> None:
        self.reason = str(error)


def too_large(where: str) -> TooLarge:
    return TooLarge(
        f"{where} is larger than {MAX_SIZE >> 20} MiB, the limit for a row; shorten or remove it{_or_split(where)}"
    )


def too_many_values(where: str) -> TooLarge:
    return TooLarge(
        f"{where} has more than {MAX_VALUES:,} values, or {MAX_OBJECTS:,} strings, lists and mappings, the limit for a "
        f"row; store that column as one string{_or_split(where)}"
    )


def _or_split(where: str) -> str:
    return ", or if it holds all rows, write them as JSONL" if where.endswith(":1") else ""


def too_deep(where: str) -> UserError:
    return UserError(f"{where} is nested too deeply; the limit is {MAX_DEPTH} levels")


def check_depth(where: str, value: Any) -> None:
    level = [value] if isinstance(value, dict | list) else []
    for _ in range(MAX_DEPTH):
        items = (item for outer in level for item in (outer.values() if isinstance(outer, dict) else outer))
        if not (level := [item for item in items if type(item) in (dict, list)]):
            return
    raise too_deep(where)
