"""Log files of bounded size, for what user code prints: NAME.log, and the part before it in NAME.log.1."""

from __future__ import annotations

import os
import threading
from pathlib import Path
from typing import IO

from megarl.runtime.storage.io_errors import best_effort

MOST_BYTES = 8 << 20  # of each of the two
_WRITING = threading.Lock()  # workers of one node share a file


def bounded_log(path: Path) -> IO[bytes]:
    """Return a pipe's end for a child's output, which a thread appends to the file until all have closed it."""
    reading, writing = os.pipe()
    threading.Thread(target=_copy, args=(reading, path), name="log", daemon=True).start()
    return open(writing, "wb")


def _copy(reading: int, path: Path) -> None:
    with open(reading, "rb", buffering=0) as pipe:
        while text := pipe.read(1 << 16):
            with _WRITING, best_effort():  # a full disk must not block the child
                path.parent.mkdir(parents=True, exist_ok=True)
                if path.is_file() and path.stat().st_size + len(text) > MOST_BYTES:
                    path.replace(path.with_name(f"{path.name}.1"))
                with path.open("ab") as file:
                    file.write(text)
