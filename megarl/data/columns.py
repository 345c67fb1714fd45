"""Read the columns of a row, found by name or dotted path: texts, numbers and conversations."""

from __future__ import annotations

import json
from collections.abc import Sequence
from decimal import Decimal
from typing import Any

from megarl.data.conversations import BadMessage, messages_of
from megarl.data.conversations import Turn as Turn
from megarl.types import UserError

Row = dict[str, Any]


class ArrowRow(dict[str, Any]):
    """A row of a typed table. Its nested mappings have the keys of all rows, with null for those that it lacked."""


def value_of(row: Row, column: str) -> Any:
    """Look up a name or else a dotted path: reward_model.ground_truth, messages.0.content. Raises LookupError."""
    if column in row:
        return row[column]
    value: Any = row
    for part in column.split("."):
        if isinstance(value, list) and part.removeprefix("-").isdecimal():
            value = value[int(part)]
        elif isinstance(value, dict):
            value = value[part]
        else:
            raise KeyError(column)
    return value


def further_columns(where: str, row: Row, names: Sequence[str]) -> dict[str, Any]:
    """Return JSON values of these columns, keyed by last name part. Raises UserError if one is missing or not JSON."""
    found = {}
    for name in names:
        try:
            value = value_of(row, name)
        except LookupError:
            raise UserError(f"{where} has no column {name} (data.columns); it has {', '.join(names_of(row))}") from None
        try:
            found[name.rpartition(".")[2]] = json.loads(json.dumps(value))
        except (TypeError, ValueError):
            kind = type(value).__name__
            raise UserError(
                f"{where}: column {name} (data.columns) is a {kind}, which JSON hasn't; convert it"
            ) from None
    return found


def has(row: Row, column: str) -> bool:
    try:
        value_of(row, column)
    except LookupError:
        return False
    return True


def names_of(row: Row) -> list[str]:
    """Return the names of the columns; nested ones as dotted paths."""
    return [
        path
        for name, value in row.items()
        for path in ([f"{name}.{inner}" for inner in names_of(value)] if isinstance(value, dict) and value else [name])
    ]


def scalar_of(value: Any) -> str:
    """Return a text as it is, a finite number in digits (3 for 3.0, no exponent), an empty string for anything else."""
    if isinstance(value, str):
        return value if value.strip() else ""
    if isinstance(value, bool) or not isinstance(value, (int, float, Decimal)):
        return ""
    exact = Decimal(repr(value)) if isinstance(value, float) else Decimal(value)
    digits = format(exact, "f")
    return (digits.rstrip("0").rstrip(".") if "." in digits else digits) if exact.is_finite() else ""


def answer_text(value: Any) -> str:
    """Return a ground truth as text: a list of scalars joined by commas, a mapping or a nested list as JSON.

    The text is empty for a value that is no answer: null, NaN, bytes, or a list that is empty or has such an item.
    """
    if isinstance(value, bool):
        return str(value)
    if not isinstance(value, list | dict):
        return scalar_of(value)
    if isinstance(value, list) and not any(isinstance(item, list | dict) for item in value):
        texts = [answer_text(item) for item in value]
        return ", ".join(texts) if all(texts) else ""
    return json.dumps(value, ensure_ascii=False, default=str) if value else ""


def turns_of(value: Any) -> tuple[Turn, ...]:
    """Return a list of messages as turns, () for anything else."""
    try:
        return messages_of(value)
    except BadMessage:
        return ()
