"""Refusals that end with the command that works instead."""

import os
import re
import shlex
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path

from megarl.config import yaml12
from megarl.runtime.messages.secrets import public
from megarl.runtime.messages.terminal import MAX_LINE
from megarl.types import UserError


class NeedsOverrides(UserError):
    """The command is refused, but works with more `overrides`, after the command `first` if there is one."""

    def __init__(self, advice: str, overrides: Sequence[str] = (), first: Sequence[str] = ()) -> None:
        self.advice, self.overrides, self.first = advice, overrides, first
        super().__init__(advice)

    def __str__(self) -> str:
        first = f"run `{shlex.join(self.first)}`, then " if self.first else ""
        return f"{self.advice}: {first}add {shlex.join(self.overrides)}"

    def with_command(self, arguments: Sequence[str]) -> UserError:
        """Return the error with the whole command to paste, unless `megarl ARGUMENTS` can't be printed as it is."""
        replaced = tuple(f"{override.partition('=')[0]}=" for override in self.overrides)
        kept = [argument for argument in arguments if not argument.startswith(replaced)]
        commands = filter(None, (self.first, ["megarl", *kept, *self.overrides]))
        message = f"{self.advice}: {' && '.join(map(shlex.join, commands))}"
        if any(map(_has_secret, kept)) or not message.isprintable() or len(message) > MAX_LINE:
            return self
        return UserError(message)


def next_folder(run: Path) -> Path:
    """Return an unused name beside a run's folder: RUN-stage2, RUN-stage3, and so on."""
    if run.name in ("", ".."):
        run = run.resolve()
    stem = re.sub(r"-stage\d+$", "", run.name)
    folders = (run.parent / f"{stem}-stage{number}" for number in count(2))
    return next(folder for folder in folders if not os.path.lexists(folder) and not os.path.lexists(f"{folder}-model"))


def _has_secret(argument: str) -> bool:
    key, _, text = argument.partition("=")
    values: list[object] = [text]
    with suppress(yaml12.InvalidYAML):
        values.append(yaml12.load(text))
    return any(public(value, key) != value for value in values)
