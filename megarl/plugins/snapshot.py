"""The files that a function of the user's own runs, which stay in use as they were when a run began.

Processes that import them are replaced during a run, and by then the user may have edited a file for the next one.
"""

from __future__ import annotations

import ast
import os
import sys
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from megarl.plugins.loader import Unusable
from megarl.plugins.recorded_imports import import_as_they_were


class Snapshot:
    """The working folder, and the files of these functions, each called `module:function`, as they are now."""

    def __init__(self, functions: Iterable[str]) -> None:
        self.folder = os.getcwd()
        files = {function.partition(":")[0]: files_of(function) for function in functions}
        self.contents = {str(file): file.read_bytes() for own in files.values() for file in own}
        self._installed = {  # module -> its file, which is not in the working folder
            module: str(own[0]) for module, own in files.items() if own and not _is_in(Path.cwd(), module, own)
        }
        self._local = [module for module, own in files.items() if own and module not in self._installed]

    def enter(self) -> None:
        """Work in the folder, and import the files as they were. Raises Unusable if this node lacks a module's.

        A node may have the folder under another path, as its own working folder, and an installed module anywhere.
        Its copies may be of other versions, which must not be used instead.
        """
        with suppress(OSError):
            os.chdir(self.folder)
        here = Path.cwd()
        for module in self._local:
            if not any(file.is_file() for file in _files(here, module.split("."))):
                raise Unusable(f"module {module} is not in {self.folder} on this node; start megarl in a shared folder")
        local = self.contents.keys() - set(self._installed.values())
        moved = {str(here / Path(path).relative_to(self.folder)): self.contents[path] for path in local}
        installed = {module: self.contents[path] for module, path in self._installed.items()}
        import_as_they_were(self.contents | moved, installed)


def files_of(function: str) -> list[Path]:
    """Return the file of the module in `module:function`, and the files that it imports from the working folder."""
    module, colon, _ = function.partition(":")
    if not colon:
        return []
    here, name = Path.cwd(), module.split(".")
    found: set[Path] = set()
    _add_imported(found, here, name)
    if _is_in(here, module, found):
        return sorted(found)
    files = (file for place in sys.path for file in _files(Path(place), name))
    return [file for file in files if file.is_file()][:1]


def _is_in(folder: Path, module: str, files: Container[Path]) -> bool:
    return any(file in files for file in _files(folder, module.split(".")))


def _add_imported(found: set[Path], root: Path, name: Sequence[str]) -> None:
    """Add the files below `root` that importing the module runs: its packages, itself, and what these import."""
    for end in range(1, len(name) + 1):
        for file in _files(root, name[:end]):
            if file in found or not file.is_file():
                continue
            found.add(file)
            for other in _imports(file, file.parent.relative_to(root).parts):
                _add_imported(found, root, other)


def _imports(file: Path, package: Sequence[str]) -> Iterator[list[str]]:
    """Yield the modules that a file's import statements may mean."""
    try:
        nodes = list(ast.walk(ast.parse(file.read_bytes())))
    except (SyntaxError, ValueError):  # importing the function reports this
        return
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from (alias.name.split(".") for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = [*package[: len(package) + 1 - node.level]] if node.level else []
            base += node.module.split(".") if node.module else []
            yield from ([*base, alias.name] for alias in node.names)


def _files(root: Path, name: Sequence[str]) -> tuple[Path, Path]:
    place = root.joinpath(*name)
    return place / "__init__.py", place.with_name(f"{place.name}.py")
