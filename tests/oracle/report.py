"""What the oracle has found."""

from dataclasses import dataclass, field


@dataclass
class Report:
    differences: list[str] = field(default_factory=list)  # a line each; empty if the run is right
    unchecked: list[str] = field(default_factory=list)  # what could not be compared, and why
    compared: dict[str, float] = field(default_factory=dict)  # each kind of quantity -> its largest error / tolerance


class Unreplayable(Exception):
    """The run's records don't determine this step, nor therefore later ones."""


class Inconsistent(Exception):
    """The records of this step contradict each other, or the config."""
