"""No output of a command is more readable than its inputs.

The readers of configs, data, models and samples call `count_as_input`, and `outputs.publish` calls `restrict`.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[2]
PRIVATE_MARK = "megarl/private"  # in the hub's cache, a private file in the folder of each private repository
HUB_MODEL = re.compile(r".*?/models--[^/]+")  # its folder in the hub's cache
Private = dict[Path, os.stat_result]  # files that not everyone may read, and folders that not everyone may enter
_private: Private | None = None  # among the running command's inputs, and on the way to them
_derived: list[Path] = []  # the folders of `not_an_input`


@contextmanager
def tracking_inputs() -> Iterator[None]:
    """Within the block, which is one command, outputs are restricted by all inputs so far."""
    global _private
    outer, _private = _private, {}
    try:
        yield
    finally:
        _private = outer


def count_as_input(*paths: str | Path) -> None:
    """A name that no file has doesn't count."""
    if _private is not None:
        _private.update(private_among(paths))


@contextmanager
def not_an_input(folder: Path) -> Iterator[None]:
    """Within the block, what is read from this folder doesn't count: it was made from inputs that do."""
    _derived.append(real := folder.resolve())
    try:
        yield
    finally:
        _derived.remove(real)


def private_among(inputs: Iterable[str | Path]) -> Private:
    """Return the private ones of these files and folders, and of those that they lie in."""
    deciding = {_deciding_path(Path(path)) for path in inputs if os.path.exists(path)}
    paths = {step for path in deciding if path and path.exists() for step in (path, *path.parents)}
    private = {}
    for path in paths:
        with suppress(FileNotFoundError):  # a running job has deleted it
            if not _permits((status := path.stat()).st_mode, stat.S_IROTH):
                private[path] = status
    return private


def closed_bits(private: Private, output: Path, group: int) -> int:
    """Return the permissions that an output of this group must lack. A folder that it lies in protects it as well."""
    statuses = [status for path, status in private.items() if not output.is_relative_to(path)]
    if not statuses:
        return 0
    is_shared = all(_permits(status.st_mode, stat.S_IRGRP) and status.st_gid == group for status in statuses)
    return stat.S_IRWXO if is_shared else stat.S_IRWXO | stat.S_IRWXG


def restrict(entries: Iterable[Path], output: Path) -> None:
    """Close the files and folders that are to become `output` to those who can't read one of the command's inputs."""
    if not _private:
        return
    private, output = dict(_private), output.resolve()  # a copy, since other threads may read further inputs
    for entry in entries:
        status = entry.lstat()
        if (closed := closed_bits(private, output, status.st_gid)) & status.st_mode and not entry.is_symlink():
            entry.chmod(stat.S_IMODE(status.st_mode) & ~closed)


def _deciding_path(path: Path) -> Path | None:
    """Return the path whose permissions say who may read an input; None for what is megarl's own."""
    real = path.resolve()
    for place in (path.parent.resolve() / path.name, real):  # a hub's file may link to a blob of all repositories
        if model := HUB_MODEL.match(str(place)):
            return Path(model[0], PRIVATE_MARK)
    return None if any(map(real.is_relative_to, (PACKAGE, *_derived))) else real


def _permits(mode: int, read_bit: int) -> bool:
    """Return whether these users may read a file, or pass through a folder."""
    return bool(mode & (read_bit >> 2 if stat.S_ISDIR(mode) else read_bit))
