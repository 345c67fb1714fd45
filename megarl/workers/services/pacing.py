"""When the next request to a service may be sent, by the refusals that it has answered with."""

from __future__ import annotations

import asyncio
import time

FIRST_PAUSE, LONGEST_PAUSE = 0.02, 15.0  # seconds; it doubles until the service replies again
LONGEST_RETRY_AFTER = 120.0
SMALLEST_GAP, LARGEST_GAP = 0.002, 1.0
SLOWER, FASTER = 1.1, 0.99  # at a steady rate limit, one request in ten is refused


class Pacer:
    """Requests leave in order. A refusal pauses all of them and widens the gap between two; a reply narrows it."""

    def __init__(self) -> None:
        self.pauses = 0  # since the last reply
        self._gap, self._widest = 0.0, 0.0  # a server that refuses at random must not widen it for ever
        self._next = self._paused_at = 0.0
        self._queue = asyncio.Lock()

    async def turn(self) -> float:
        """Wait until a request may be sent; return the time."""
        async with self._queue:
            while (left := self._next - time.monotonic()) > 0:
                await asyncio.sleep(left)
            self._next = time.monotonic() + self._gap
            return time.monotonic()

    def replied(self) -> None:
        self.pauses, self._gap = 0, self._gap * FASTER if self._gap > SMALLEST_GAP / 2 else 0.0

    def refused(self, sent: float, retry_after: float) -> None:
        """Requests that were under way together count as one refusal."""
        now, pause = time.monotonic(), min(retry_after, LONGEST_RETRY_AFTER)
        if sent >= self._paused_at:
            pause = max(pause, min(FIRST_PAUSE * 2 ** min(self.pauses, 20), LONGEST_PAUSE))
            self._widest = min(max(self._widest, 2 * pause), LARGEST_GAP)
            if not self.pauses:  # an outage says nothing about the rate after it
                self._gap = min(self._gap * SLOWER, self._widest)
            self._gap, self._paused_at, self.pauses = max(self._gap, SMALLEST_GAP), now, self.pauses + 1
        self._next = max(self._next, now + pause)
