"""Where some of a config's values came from, which their recorded values alone don't tell a resume."""

from dataclasses import dataclass, field
from typing import Any

PROVENANCE = "provenance"  # its key in a dumped config
ENGINES = "rollout.engines"  # the only changeable key whose chosen value is recorded; the others stay null or auto


@dataclass(frozen=True)
class Provenance:
    """It doesn't count in comparisons: configs with the same values are equal, however they were written."""

    # Key -> "auto" or "unset", for each value that megarl has chosen for the hardware.
    chosen: dict[str, str] = field(default_factory=dict, compare=False)
    # Key -> its value in the user's file, for each key whose value came from an override instead.
    overridden: dict[str, Any] = field(default_factory=dict, compare=False)

    def as_values(self) -> dict[str, dict[str, Any]]:
        """Return what `provenance_in` reads: nothing if there is nothing to tell."""
        parts = {name: part for name, part in vars(self).items() if part}
        return {PROVENANCE: parts} if parts else {}


def provenance_in(values: dict[str, Any]) -> Provenance:
    """Return a copy of the provenance among a config's plain values. A damaged one tells nothing."""
    try:
        return Provenance(**{name: dict(part) for name, part in values.get(PROVENANCE, {}).items()})
    except AttributeError, TypeError, ValueError:
        return Provenance()
