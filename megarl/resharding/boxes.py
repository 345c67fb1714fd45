"""The coordinates in which learner and engines name slices of weights: boxes of Hugging Face tensors.

Every tensor counts as [experts, rows, columns]. A layer's experts are stacked under one name, with `*` for the expert's
number, which turns the 36,945 tensors of Qwen3-235B into 1,037. A vector is a single column.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from megarl.models.weights import Manifest

EXPERT = re.compile(r"(?<=\.experts\.)\d+")


class Box(NamedTuple):
    experts: range
    rows: range
    columns: range

    @property
    def shape(self) -> tuple[int, int, int]:
        return len(self.experts), len(self.rows), len(self.columns)

    @property
    def numel(self) -> int:
        return len(self.experts) * len(self.rows) * len(self.columns)

    def __and__(self, other: Box) -> Box:
        return Box(*(range(max(a.start, b.start), min(a.stop, b.stop)) for a, b in zip(self, other, strict=True)))

    def along(self, axis: int, span: range) -> Box:
        """Return the box with another range on this axis."""
        return Box(*(span if i == axis else own for i, own in enumerate(self)))

    def part(self, axis: int, index: int, count: int) -> Box:
        """Return one of `count` nearly equal parts along an axis. Only the last is sure not to be empty."""
        span = self[axis]
        return self.along(axis, span[len(span) * index // count : len(span) * (index + 1) // count])

    def chunks(self, numel: int) -> Iterator[Box]:
        """Yield parts of at most `numel` elements, or single rows."""
        rows = max(numel // len(self.columns), 1)
        experts = max(rows // len(self.rows), 1)
        for expert in range(0, len(self.experts), experts):
            for row in range(0, len(self.rows), rows):
                yield Box(self.experts[expert : expert + experts], self.rows[row : row + rows], self.columns)

    def within(self, outer: Box) -> tuple[slice, ...]:
        """Return the index of this box in a tensor that holds `outer`."""
        return tuple(slice(a.start - b.start, a.stop - b.start) for a, b in zip(self, outer, strict=True))


Shards = dict[str, Box]  # what one process holds of each tensor


class Source(Protocol):
    """The shards of a process that sends weights."""

    boxes: Shards
    device: torch.device

    def read(self, name: str, box: Box) -> Tensor:
        """Return the current values of a part of `boxes[name]`, in the box's shape."""


def stacked(name: str) -> tuple[str, int]:
    """Return the stacked tensor that holds a Hugging Face tensor, and its index there."""
    match = EXPERT.search(name)
    return (f"{name[: match.start()]}*{name[match.end() :]}", int(match[0])) if match else (name, 0)


def unstacked(name: str, expert: int) -> str:
    return name.replace("*", str(expert))


def whole_boxes(manifest: Manifest) -> Shards:
    """Return the whole box of every stacked tensor, in the order of the model's layers."""
    boxes = {}
    for name, shape in manifest.shapes.items():
        tensor, expert = stacked(name)
        rows, columns, *_ = *shape, 1
        boxes[tensor] = Box(range(expert + 1), range(rows), range(columns))
    return boxes


def as_matrix(tensor: Tensor) -> Tensor:
    return tensor.unsqueeze(1) if tensor.dim() == 1 else tensor


def read_box(matrices: Sequence[Tensor], held: Box, box: Box) -> Tensor:
    """Return a box out of the matrices of the experts of `held`; of a single expert, as a view."""
    experts, rows, columns = box.within(held)
    parts = [matrix[rows, columns] for matrix in matrices[experts]]
    return parts[0].unsqueeze(0) if len(parts) == 1 else torch.stack(parts)
