"""The harmful findings: mistakes that give a wrong result. Each refuses a run, or saves and stops it.

`run.accept` lists the ones that a user has accepted. docs/troubleshooting.md has a row for each.
"""

from __future__ import annotations

from enum import StrEnum, auto


class Harmful(StrEnum):
    """A harmful finding, whose value is its name in `run.accept`."""

    NO_VERDICTS = auto()
    NO_UPDATES = auto()
    EVALUATION_OVERLAP = auto()
