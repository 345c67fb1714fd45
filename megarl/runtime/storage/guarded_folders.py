"""Applies io_errors.py's policy for I/O errors to every call that names a path in a run's folder.

It wraps the standard library's functions, because its other functions, and torch's and Megatron's, swallow their
errors: after one EIO, `os.path.lexists` says that a file is absent, and `glob` that a folder is empty. A wrapper does
nothing until its function fails. Reads and writes of an open file are not covered, since a failed write may concern
earlier data; their callers repeat the whole operation, or the run restarts.
"""

from __future__ import annotations

import builtins
import io
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import wraps
from inspect import ismodule
from pathlib import Path
from typing import Any

from megarl.runtime.messages.log import forget_messages
from megarl.runtime.messages.streams import lossy_output
from megarl.runtime.storage.io_errors import is_transient, with_retries

# A server may have done what it reports as failed. Function -> the error by which a retry then shows that.
ALREADY_DONE: dict[str, type[OSError]] = {
    **dict.fromkeys(("mkdir", "link"), FileExistsError),
    **dict.fromkeys(("unlink", "remove", "rmdir", "rename", "replace"), FileNotFoundError),
}
WRAPPED: tuple[tuple[Any, tuple[str, ...]], ...] = (
    (os, ("open", "stat", "lstat", "statvfs", "listdir", "scandir", "readlink", "chmod", *ALREADY_DONE)),
    (io, ("open",)),
    (shutil, ("copyfile",)),
    (Path, ("read_bytes", "read_text", "write_bytes", "write_text")),
)
_folders: set[str] = set()
_installed: list[tuple[Any, str, Any]] = []  # owner, name, wrapper
_blocks = 0  # of `storage_policy` that are running
_CAPABILITIES = (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks)  # shutil looks functions up there


@contextmanager
def storage_policy() -> Iterator[None]:
    """Within the block, retry I/O errors in the folders that are given to `guard`, and let no print raise.

    Blocks may be nested. When the last one ends, the standard library is as it was.
    """
    global _blocks
    if not _blocks:
        forget_messages()
    _blocks += 1
    try:
        install()
        with lossy_output():
            yield
    finally:
        _blocks -= 1
        if not _blocks:
            _uninstall()


def guard(folder: Path) -> None:
    """Count a folder among those to which `storage_policy` applies."""
    with suppress(ValueError):  # no valid path, which the config's check reports
        _folders.update((os.path.abspath(folder), os.path.realpath(folder)))


def install() -> None:
    if _installed:
        return
    for owner, names in (*WRAPPED, (builtins, ("open",))):
        for name in names:
            function = getattr(owner, name)
            setattr(owner, name, wrapper := _retrying(function, name))
            wrapper.__module__ = owner.__name__ if ismodule(owner) else function.__module__  # where pickle finds it
            _installed.append((owner, name, wrapper))
            for capable in _CAPABILITIES:
                capable.update([wrapper] if function in capable else [])


def _uninstall() -> None:
    _folders.clear()  # a wrapper that some module has imported by name then retries nothing
    while _installed:
        owner, name, wrapper = _installed.pop()
        if getattr(owner, name) is wrapper:  # else other code has wrapped it in turn
            setattr(owner, name, wrapper.__wrapped__)
        for capable in _CAPABILITIES:
            capable.discard(wrapper)


def _retrying(function: Callable[..., Any], name: str) -> Callable[..., Any]:
    @wraps(function)
    def call(*arguments: Any, **options: Any) -> Any:
        try:
            return function(*arguments, **options)
        except OSError as error:
            if not is_transient(error) or not (path := next(filter(None, map(_guarded, arguments[:2])), None)):
                raise
        try:
            return with_retries(lambda: function(*arguments, **options), path)
        except ALREADY_DONE.get(name, ()):
            if name in ("rename", "replace") and not os.path.lexists(arguments[1]):
                raise

    return call


def _guarded(argument: object) -> str | None:
    """Return the argument as a path if that is a guarded folder, lies in one, or leads to one."""
    if not isinstance(argument, str | os.PathLike):
        return None
    path = os.path.abspath(os.fsdecode(argument))
    return path if any(os.path.commonpath([path, folder]) in (path, folder) for folder in [*_folders]) else None
