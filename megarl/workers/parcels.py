"""Give workers a value that many messages share, such as a group's row, without sending a large one each time.

Workers of this machine read a large value from a temporary file; the others are sent it once, and keep it for a while.
Each message gets a copy of its own, which the user's code may change.
"""

from __future__ import annotations

import itertools
import os
import pickle
import tempfile
import weakref
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

LARGE_BYTES = 1 << 17
KEPT_BYTES = 1 << 27  # in a worker; the latest value is kept whatever its size
_KEYS = itertools.count()


class Parcel(NamedTuple):
    content: bytes | str | None  # the pickled value, or the path of its file; None: the worker has kept it
    kept: tuple[int, ...] = ()  # the keys of the values that the worker is to keep, with this one's last

    def opened(self, cache: dict[int, Any]) -> Any:
        """In the worker, in the order of the messages: return the value, and update the worker's `cache`."""
        content: Any = Path(self.content).read_bytes() if isinstance(self.content, str) else self.content
        if self.kept:
            for key in cache.keys() - self.kept:
                del cache[key]
            content = cache.setdefault(self.kept[-1], content)
        return pickle.loads(content)


class Shared:
    """A value that is pickled once. It must outlive its parcels."""

    def __init__(self, value: Any) -> None:
        pieces: list[bytes] = []  # joining them would copy a long text again
        pickle.dump(value, SimpleNamespace(write=lambda piece: pieces.append(bytes(piece))), pickle.HIGHEST_PROTOCOL)
        self._key, self._size = next(_KEYS), sum(map(len, pieces))
        if self._size >= LARGE_BYTES:
            with suppress(OSError), tempfile.TemporaryFile() as file:  # with a full disk, it is sent like a small one
                file.writelines(pieces)
                file.flush()
                weakref.finalize(self, os.close, descriptor := os.dup(file.fileno()))
                self._path, pieces = f"/proc/{os.getpid()}/fd/{descriptor}", []
        self._content = b"".join(pieces)

    def parcel(self, kept: dict[int, int] | None) -> Parcel:
        """`kept`: key -> size of what the worker keeps, which this updates; None if it can open our files."""
        if self._content:
            return Parcel(self._content)
        if kept is None:
            return Parcel(self._path)
        content = None if kept.pop(self._key, None) else Path(self._path).read_bytes()
        while kept and sum(kept.values()) + self._size > KEPT_BYTES:
            del kept[next(iter(kept))]
        kept[self._key] = self._size
        return Parcel(content, tuple(kept))
