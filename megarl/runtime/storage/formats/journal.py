"""The files in a run's rollouts/: responses, and graded steps.

A graded step of an early release has no "verdicts", so a resumed run grades its responses again.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from megarl.types import Image

_FIRST_SAMPLE_FIELDS = 4  # seed, index, status and score
_LATER_SAMPLE_FIELDS: list[Any] = [{}, "", False, False]  # the defaults of parts, text, added and off_policy


def migrate_image(fields: list[Any]) -> Image:
    """Return an image of the journal. Format 3 stored four fields, and always discarded the alpha channel."""
    return Image(*fields) if len(fields) > 4 else replace(Image(*fields), discards_alpha=True)


def migrate_shape(shape: int | list[int]) -> list[int]:
    """Return the shape of a response's array. While all had one dimension, a record had only their size."""
    return [shape] if isinstance(shape, int) else shape


def migrate_group(group: dict[str, Any]) -> dict[str, Any]:
    """Return a group of a graded step with its task, its images as records, and all fields of its samples."""
    migrated: dict[str, Any] = {"task": "", **group}
    migrated["images"] = tuple(map(migrate_image, group.get("images", ())))
    for name in ("samples", "unused", "greedy"):
        migrated[name] = [fields + _LATER_SAMPLE_FIELDS[len(fields) - _FIRST_SAMPLE_FIELDS :] for fields in group[name]]
    return migrated
