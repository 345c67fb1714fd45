"""What has changed between the releases of a trainer. The setting `version` names a job's release."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from megarl.commands.migration.source import Source
from megarl.commands.migration.text import shown

VERSION_KEY = "version"
# Key -> the release that changed it -> its default before, oldest first. Before a key existed, its default is the
# value that gives the behaviour of that time.
History = Mapping[str, Mapping[str, Any]]


class Change(NamedTuple):
    """A behaviour of earlier releases that no default expresses."""

    release: str  # the first without it
    before: str
    since: str = ""  # the first with it


class Release:
    """Gives a source the defaults of its release, if that is known. `name`: empty if it isn't."""

    def __init__(self, source: Source, history: History, name: str, oldest: str) -> None:
        if name and _numbers(name) < _numbers(oldest):
            source.refuse(VERSION_KEY, f"expected a release from {oldest} on, such as {VERSION_KEY}={oldest}")
            name = ""
        self._source, self._history, self.name = source, history, name
        self._changes: list[Change] = []  # that matter to the job
        self.differences: list[str] = []
        if name:
            old = {
                key: value
                for key, changes in history.items()
                for release, value in reversed([*changes.items()])
                if self.may_precede(release)
            }
            trainer, _, pinned = source.keys.trainer.partition(" ")
            if _numbers(name) > _numbers(pinned):
                self.differences.append(f"megarl knows {trainer} up to {pinned}; check what has changed up to {name}.")
            trainer += f" {min(name, pinned, key=_numbers)}"
            source.keys = replace(source.keys, trainer=trainer, defaults={**source.keys.defaults, **old})

    def may_precede(self, release: str) -> bool:
        return _numbers(self.name) < _numbers(release)

    def precedes(self, change: Change) -> bool:
        """Return whether the job has the earlier behaviour. If its release isn't known, `assumed` lists the change."""
        if not self.name:
            self._changes.append(change)
            return False
        return self.may_precede(change.release) and not self.may_precede(change.since)

    def assumed(self) -> Iterator[str]:
        """Yield a line for each default or behaviour that the job relies on, and that another release has otherwise."""
        source = self._source
        for key in filter(source.is_assumed, () if self.name else self._history):
            now = source.meaning(source.keys.defaults[key])
            earlier = {release: source.meaning(value) for release, value in self._history[key].items()}
            if any(value != now for value in earlier.values()):
                values = ", ".join(f"{shown(value)} before {release}" for release, value in earlier.items())
                yield f"{key}={shown(now)}; it was {values}"
        for change in dict.fromkeys(self._changes):
            yield f"before {change.release}, {change.before}"


def _numbers(release: str) -> tuple[int, ...]:
    found = re.fullmatch(r"v?(\d{1,4})\.(\d{1,4})(?:\.(\d{1,4}))?(?:\.?[a-z]+\d*)?", release)
    return tuple(map(int, found.groups("0"))) if found else ()
