"""The config that a translation builds: its keys with their origins, and its text."""

import re
from collections.abc import Iterator
from typing import Any

from megarl.commands.migration.source import Source
from megarl.commands.migration.text import as_yaml, one_line

SECTIONS = (
    "run",
    "model",
    "data",
    "reward",
    "recipe",
    "schedule",
    "optim",
    "dpo",
    "critic",
    "rollout",
    "eval",
    "learner",
)
COMMENT_COLUMN = 40
BARE = re.compile(r"(?!true$|false$|null$)[a-z][a-z0-9_]*")


class Draft:
    def __init__(self, source: Source) -> None:
        self.source = source
        self.values: dict[str, Any] = {}  # section.key -> value
        self.comments: dict[str, str] = {}
        self.differences: list[str] = []  # from the source's training
        self.steps: list[str] = []  # what the user has to do or check
        self.ignored: list[str] = []
        self.assumed: list[str] = []  # defaults that other releases of the source's trainer have otherwise

    def set(self, key: str, value: Any, *origins: str, why: str = "") -> None:
        self.values[key] = value
        self.comments[key] = "; ".join(filter(None, [", ".join(map(self.source.origin, origins)), why]))

    def copy(self, key: str, origin: str, kind: type) -> Any:
        """Set a key to the value of the source's key, and return that."""
        value: Any = self.source.get(origin, kind)
        self.set(key, value, origin)
        return value

    def notices(self) -> dict[str, list[str]]:
        """Return what the user has to read, by title."""
        titled = {
            f"Differences from {self.source.keys.trainer}:": self.differences,
            "Assumed defaults that differed in earlier releases; to use those, append version=RELEASE:": self.assumed,
            "Before training:": self.steps,
        }
        return {title: items for title, items in titled.items() if items}

    def text(self) -> str:
        source = self.source
        lines = _comment(f"Translated from {source.file}, with the keys and defaults of {source.keys.trainer}.", [])
        for title, items in self.notices().items():
            lines += _comment(title, items)
        for section in SECTIONS:
            if keys := [key for key in self.values if key.startswith(f"{section}.")]:
                lines += [f"{section}:", *self._lines(keys)]
        lines += _comment("Ignored, as they don't change training:", self.ignored) if self.ignored else []
        return "\n".join(lines) + "\n"

    def _lines(self, keys: list[str]) -> Iterator[str]:
        for key in sorted(keys, key=lambda key: not key.endswith(".name")):
            value, comment = self.values[key], one_line(self.comments[key])
            written = value if isinstance(value, str) and BARE.fullmatch(value) else as_yaml(value)
            line = f"  {key.partition('.')[2]}: {written}"
            yield f"{line:{COMMENT_COLUMN}}  # {comment}" if comment else line


def _comment(title: str, items: list[str]) -> list[str]:
    return [f"# {one_line(title)}", *(f"#   {one_line(item)}" for item in items)]
