"""Splits as the datasets library writes them: train, train[:100], train[90%:] or train+test."""

import re
from collections.abc import Callable
from typing import NamedTuple

from megarl.types import UserError


class Part(NamedTuple):
    """The rows from `start` to before `stop` of a split."""

    split: str
    start: int
    stop: int


def is_selection(split: str) -> bool:
    """Return whether a split is a slice or a sum."""
    return "[" in split or "+" in split


def names_in(split: str) -> list[str]:
    return [term.partition("[")[0].strip() for term in split.split("+")]


def renamed(split: str, name: str) -> str:
    """Return the slices of a split, of the split `name` instead. Without slices, that is all of it."""
    if "[" not in split:
        return name
    return re.sub(r"[^+\[\]\s]+(?=\[)", name, split) if len({*names_in(split)}) == 1 else split


def parts_of(source: str, split: str, size_of: Callable[[str], int]) -> list[Part]:
    """Return the parts that a selection is made of. Raises UserError, in which `source` names the data."""
    from datasets import ReadInstruction

    sizes = {name: size_of(name) for name in dict.fromkeys(names_in(split))}
    try:
        instructions = ReadInstruction.from_spec(split).to_absolute(sizes)
    except ValueError:
        raise UserError(f"{source}: {split} is no split; write a slice as train[:100] or train[90%:]") from None
    parts = [Part(part.splitname, part.from_, part.to) for part in instructions]
    if all(part.start >= part.stop for part in parts):
        raise UserError(f"{source}: the split {split} has none of its {sum(sizes.values())} rows; choose another slice")
    return parts
