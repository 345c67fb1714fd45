"""Has a process, and the children that it spawns, import the user's files as they were when the run began.

A spawned child runs this file's text before it imports its target. It may be in an interpreter that has no megarl, so
the file imports only the standard library.
"""

from __future__ import annotations

import multiprocessing
from collections.abc import Mapping
from importlib.machinery import SourceFileLoader
from pathlib import Path
from typing import Any


def import_as_they_were(contents: Mapping[str, bytes], modules: Mapping[str, bytes]) -> None:
    """Import the files of a `Snapshot` as they were then, and `modules` wherever they are found."""
    _replace_loader(contents, modules)
    # Every Process copies these settings, and they are unpickled before its target.
    multiprocessing.current_process()._config["megarl_snapshot"] = _InChild(contents, modules)  # type: ignore[attr-defined]


class _InChild:
    """Replaces the loader of the process that unpickles it."""

    def __init__(self, contents: Mapping[str, bytes], modules: Mapping[str, bytes]) -> None:
        self._variables = {"__name__": "recorded_imports", "contents": contents, "modules": modules}
        self._program = Path(__file__).read_text(encoding="utf-8") + "_replace_loader(contents, modules)\n"

    def __reduce__(self) -> tuple[Any, ...]:
        return exec, (self._program, self._variables)


def _replace_loader(contents: Mapping[str, bytes], modules: Mapping[str, bytes]) -> None:
    read, describe = SourceFileLoader.get_data, SourceFileLoader.path_stats

    def recorded(loader: SourceFileLoader, path: str) -> bytes | None:
        return contents.get(path, modules.get(loader.name) if path == loader.path else None)

    def get_data(loader: SourceFileLoader, path: str) -> bytes:
        return read(loader, path) if (content := recorded(loader, path)) is None else content

    def path_stats(loader: SourceFileLoader, path: str) -> Mapping[str, Any]:
        if recorded(loader, path) is not None:
            raise OSError("what Python has compiled of it may be newer")
        return describe(loader, path)

    SourceFileLoader.get_data, SourceFileLoader.path_stats = get_data, path_stats  # type: ignore[assignment]
