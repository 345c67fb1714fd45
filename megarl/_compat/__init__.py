"""Keeps programs working that were written for earlier releases. Nothing is loaded until an old path or name is used.

paths.py      the tables of moved modules and restored names, which the import hook here serves
adapters.py   removed functions, written over today's (logprob.py has the larger ones)
aliases.py    old names of renamed properties
arguments.py  old arguments of classes and functions that still exist
custom.py     calls of a custom advantage or objective by its name
ops.py        old arguments of the functions in megarl/ops
"""

import importlib
import importlib.util
import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib.abc import Loader
from importlib.machinery import ModuleSpec, PathFinder
from types import CodeType, ModuleType
from typing import Any

from megarl._compat.paths import MOVED, RESTORED

PARENTS = {name.rpartition(".")[0] for name in MOVED}


class OldPaths:
    """The import hook: finds the keys of MOVED and RESTORED, and their parents."""

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        if name in MOVED:
            return ModuleSpec(name, _Alias(), origin=_current(name).origin)
        if name not in RESTORED and name not in PARENTS:
            return None
        spec = PathFinder.find_spec(name, path) or ModuleSpec(name, None)  # a removed module has only restored names
        spec.loader = _Restoring(spec.loader)
        return spec


class _Alias(Loader):
    """Gives the very module that took an old one's place."""

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])

    def get_code(self, name: str) -> CodeType:
        """For `python -m OLD.PATH`."""
        return _current(name).loader.get_code(MOVED[name])


class _Restoring(Loader):
    """Loads a module as `loader` does, then lets it answer to its old names too."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        if self._loader:
            self._loader.exec_module(module)
        members = vars(module)
        names, own = RESTORED.get(module.__name__, {}), members.get("__getattr__")

        def old_name(name: str) -> Any:
            if name in names:
                home, _, other = names[name].partition(":")
                return getattr(importlib.import_module(home), other or name.rpartition(".")[2])
            if own:
                return own(name)
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

        if names:
            members["__getattr__"] = old_name
        for owner, member in (name.split(".") for name in names if "." in name):
            setattr(members[owner], member, _OldMember(partial(old_name, f"{owner}.{member}")))
        if module.__name__ in PARENTS:
            members.setdefault("__path__", [])  # a package that became a module


class _OldMember:
    """A method or property that a class no longer defines, loaded when it is used."""

    def __init__(self, load: Callable[[], Any]) -> None:
        self._load = load

    def __get__(self, instance: object, owner: type) -> Any:
        return self._load().__get__(instance, owner)


def _current(name: str) -> Any:
    return importlib.util.find_spec(MOVED[name])


def install() -> None:
    sys.meta_path.insert(0, OldPaths())
