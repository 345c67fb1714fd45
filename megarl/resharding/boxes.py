"""The coordinates in which learner and engines name slices of weights: boxes of Hugging Face tensors.

Every tensor counts as [experts, rows, columns]. A layer's experts are stacked under one name, with `*` for the expert's
number, which turns the 36,945 tensors of Qwen3-235B into 1,037. A vector is a single column, and further
dimensions count as columns. A process holds one box of a tensor, so a tensor whose sections are sharded separately
counts as several, `NAME#0`, `NAME#1`, ..., each with its own rows of the whole.
"""

import itertools
import math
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
    """Return the Hugging Face tensor that holds an expert of a stacked tensor, or a section."""
    return section_of(name)[0].replace("*", str(expert))


def section_of(name: str) -> tuple[str, int | None]:
    """Return the tensor that a name is a section of, and which; None if it is all of it."""
    tensor, _, number = name.partition("#")
    return tensor, int(number) if number else None


def whole_boxes(manifest: Manifest) -> Shards:
    """Return the whole box of every stacked tensor, in the order of the model's layers."""
    boxes = {}
    for name, shape in manifest.shapes.items():
        tensor, expert = stacked(name)
        sections = manifest.sections.get(name)
        for i, rows in enumerate(itertools.pairwise(itertools.accumulate(sections or shape[:1], initial=0))):
            box = Box(range(expert + 1), range(*rows), range(math.prod(shape[1:])))
            boxes[f"{tensor}#{i}" if sections else tensor] = box
    return boxes


def as_matrix(tensor: Tensor) -> Tensor:
    return tensor.unsqueeze(1) if tensor.dim() == 1 else tensor.flatten(1)


def read_box(matrices: Sequence[Tensor], held: Box, box: Box) -> Tensor:
    """Return a box out of the matrices of the experts of `held`; of a single expert, as a view."""
    experts, rows, columns = box.within(held)
    parts = [matrix[rows, columns] for matrix in matrices[experts]]
    return parts[0].unsqueeze(0) if len(parts) == 1 else torch.stack(parts)
