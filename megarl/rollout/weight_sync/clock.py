"""Measures how much time each part of an operation takes."""

import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager


class Clock:
    """Seconds spent on each part. While one part runs within another, the time counts only for the inner part."""

    def __init__(self) -> None:
        self.seconds: defaultdict[str, float] = defaultdict(float)
        self._inner = 0.0  # seconds within the current part that count for other parts

    @contextmanager
    def during(self, part: str) -> Iterator[None]:
        began, inner = time.monotonic(), self._inner
        self._inner = 0.0
        try:
            yield
        finally:
            took = time.monotonic() - began
            self.seconds[part] += took - self._inner
            self._inner = inner + took

    def take(self) -> dict[str, float]:
        """Return the seconds spent on each part since the last call."""
        seconds, self.seconds = self.seconds, defaultdict(float)
        return dict(seconds)
