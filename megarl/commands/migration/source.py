"""The settings of another trainer: typed access, a record of which were used, and a line for each mistake."""

import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any, NamedTuple

from megarl.commands.migration.reading import Setting, Settings
from megarl.commands.migration.text import one_line, shown
from megarl.runtime.messages.spelling import did_you_mean

REFERENCE = re.compile(r"\$\{(?:oc\.select:)?([\w.]+)(?:,[^{}]*)?\}")  # OmegaConf's, to another key
KINDS = {bool: "true or false", int: "a whole number", float: "a number", str: "a text", list: "a list"}


class Fixed(NamedTuple):
    """A key without an equivalent: the values at which it changes nothing, and what to do instead."""

    values: tuple[Any, ...]
    instead: str = ""


@dataclass(frozen=True)
class Keys:
    """The keys of one version of a trainer. Those of `fixed` and `irrelevant` are patterns."""

    trainer: str  # with its version
    defaults: Mapping[str, Any]  # of the keys that are translated
    fixed: Mapping[str, Fixed]
    irrelevant: tuple[str, ...]


class Source:
    """Reading a bad value records a mistake and returns the default, so that one pass finds all mistakes."""

    def __init__(self, file: str, settings: Settings, keys: Keys) -> None:
        self.file, self.settings, self.keys = file, settings, keys
        self.mistakes: dict[str, str] = {}  # key -> its line
        self.unknown: list[str] = []  # keys that the trainer doesn't have
        self._used: set[str] = set()

    def get[T](self, key: str, kind: type[T]) -> T:
        return self._checked(key, (kind,), may_be_null=False)  # type: ignore[no-any-return]

    def optional[T](self, key: str, kind: type[T]) -> T | None:
        return self._checked(key, (kind,), may_be_null=True)  # type: ignore[no-any-return]

    def either(self, key: str, *kinds: type) -> Any:
        """Return a value of one of these kinds, or None."""
        return self._checked(key, kinds, may_be_null=True)

    def count(self, key: str) -> int:
        """Return a whole number above 0."""
        if (value := self.get(key, int)) < 1:
            self.refuse(key, "expected 1 or more")
        return max(value, 1)

    def choice[T](self, key: str, options: Mapping[Any, T]) -> T:
        """Return what the key's value stands for; after a mistake, the first option."""
        value = self.either(key, str, bool)
        if value not in options:
            self.refuse(key, f"megarl has no equivalent; it translates {', '.join(map(shown, options))}")
        return next(iter(options.values())) if key in self.mistakes else options[value]

    def hint[T](self, key: str, kind: type[T]) -> T | None:
        """Like `optional`, for a key that doesn't change training: one whose value isn't known stays ignored."""
        setting = self._resolved(key)
        if setting.doubt or type(setting.value) is not kind:
            return None
        self._used.add(key)
        return setting.value

    def peek(self, key: str) -> Any:
        """Return a key's value, without checking it or counting it as used."""
        return self._resolved(key).value

    def below(self, section: str) -> dict[str, Any]:
        """Return the values within a section whose keys are the user's own."""
        keys = [key for key in self.settings if key.startswith(f"{section}.")]
        return {key.removeprefix(f"{section}."): self.either(key, *KINDS) for key in keys}

    def is_assumed(self, key: str) -> bool:
        """Return whether the translation has read this key's default."""
        return key in self._used and key not in self.settings

    def meaning(self, default: Any) -> Any:
        """Return a default, or the value of the key that it refers to."""
        found = isinstance(default, str) and REFERENCE.fullmatch(default)
        return self._resolved(found[1]).value if found else default

    def origin(self, key: str) -> str:
        """Return the key for a comment, marked if the file leaves it at its default."""
        return key if key in self.settings else f"{key} (default)"

    def refuse(self, key: str, why: str, *depends: str) -> None:
        """Record a mistake, unless this key or one that the verdict `depends` on has one already."""
        if not self.mistakes.keys() & {key, *depends}:
            setting = self.settings.get(key) or Setting(self.keys.defaults.get(key), self.file)
            value = f"={shown(setting.value)}" if key in self.settings or setting.value is not None else ""
            default = " (the default)" * (key not in self.settings and bool(value))
            self.mistakes[key] = one_line(f"{setting.where}: {key}{value}{default}: {why}")

    def ignored(self, unused: Iterable[str] = ()) -> list[str]:
        """Check the keys that nothing has read, and return those that don't change training.

        `unused`: patterns of the sections that this job doesn't run.
        """
        found, keys = [], self.keys
        for key in [key for key in self.settings if key not in self._used]:
            fixed = next((one for pattern, one in keys.fixed.items() if fnmatchcase(key, pattern)), None)
            if key in keys.defaults or any(fnmatchcase(key, pattern) for pattern in (*keys.irrelevant, *unused)):
                found.append(key)
            elif fixed is None:
                self.unknown.append(key)
                known = [name for name in (*keys.defaults, *keys.fixed, *keys.irrelevant) if "*" not in name]
                hint = did_you_mean(key, known, similarity=0.9)  # unrelated keys share long prefixes
                self.refuse(key, f"not a known key of {keys.trainer}{hint}; to drop it, append {key}=")
            elif self.either(key, *KINDS) in (None, *fixed.values):
                found.append(key)
            else:
                instead = f", and {fixed.instead}" * bool(fixed.instead)
                self.refuse(key, f"changes training, and megarl has no equivalent; to drop it, append {key}={instead}")
        return found

    def _resolved(self, key: str) -> Setting:
        setting = self.settings.get(key) or Setting(self.keys.defaults.get(key), self.file)
        for _ in range(8):  # references may form a cycle
            found = not setting.doubt and isinstance(setting.value, str) and REFERENCE.fullmatch(setting.value)
            if found and (found[1] in self.settings or found[1] in self.keys.defaults):
                setting = self.settings.get(found[1]) or Setting(self.keys.defaults[found[1]], self.file)
            elif found and found[0].endswith("null}"):
                setting = Setting(None, self.file)
        parts = setting.value if isinstance(setting.value, list) else [setting.value]
        if not setting.doubt and any(isinstance(part, str) and re.search(r"\$\{[\w.]+[:}]", part) for part in parts):
            return Setting(setting.value, setting.where, "megarl doesn't expand this value")
        return setting

    def _checked(self, key: str, kinds: tuple[type, ...], may_be_null: bool) -> Any:
        self._used.add(key)
        if key not in self.settings and (found := REFERENCE.fullmatch(str(self.keys.defaults.get(key)))):
            self._used.add(found[1])
        setting = self._resolved(key)
        value = setting.value
        if setting.doubt:
            self.refuse(key, f"{setting.doubt}; append {key}=VALUE to the command")
        elif type(value) is int and float in kinds and int not in kinds and abs(value) < 1 << 63:
            return float(value)
        elif (
            value is None and may_be_null or type(value) in kinds and (type(value) is not float or math.isfinite(value))
        ):
            return value
        else:
            self.refuse(
                key, f"expected {' or '.join(KINDS[kind] for kind in kinds)}; append {key}=VALUE to the command"
            )
        default = self.keys.defaults.get(key)
        if isinstance(default, str) and REFERENCE.fullmatch(default):
            default = None
        return default if default is not None or may_be_null else kinds[0]()
