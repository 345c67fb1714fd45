"""Standard output and error that raise nothing: a run must outlast a log whose disk fails, or whose reader ends."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout, suppress
from typing import Any


class _LossyStream:
    """Text that can't be written waits in the stream's buffer, and is dropped once that is full."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        with suppress(OSError):
            self._stream.write(text)
        return len(text)

    def flush(self) -> None:
        with suppress(OSError):
            self._stream.flush()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


@contextmanager
def lossy_output() -> Iterator[None]:
    """Within the block, no print of megarl, of a library or of the user's code raises an OSError."""
    streams = sys.stdout, sys.stderr  # None if the process was started without one
    output, errors = (_LossyStream(stream) if stream else None for stream in streams)
    try:
        with redirect_stdout(output), redirect_stderr(errors):
            yield
    finally:
        for stream in filter(None, streams):
            with suppress(OSError, ValueError):
                _flush_or_discard(stream)


def _flush_or_discard(stream: Any) -> None:
    """Empty a stream's buffer: if Python's own last flush failed, the process would exit with 120."""
    try:
        stream.flush()
    except OSError:
        with open(os.dup(stream.fileno()), "wb") as original, open(os.devnull, "wb") as nowhere:
            os.dup2(nowhere.fileno(), stream.fileno())
            stream.flush()
            os.dup2(original.fileno(), stream.fileno())
