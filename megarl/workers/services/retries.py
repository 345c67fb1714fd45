"""Repeats what has failed in an evaluation through no fault of the response: a call of a reward, or an episode."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Generic, TypeVar

from megarl.workers.services.errors import CallFailed
from megarl.workers.services.policy import Service

T = TypeVar("T")
RETRIES = 2  # of a call whose server fails it, and answers others
# The probe may succeed without needing the server, so a call that fails beside it is still repeated for this long.
PATIENT_SECONDS = 60.0


class Retries(Generic[T]):  # noqa: UP046  workers import this file, also under Python 3.11
    """Treats the user's code as a `Service`, whose probe is its last call that succeeded.

    `outage_of` returns a server's failure that a call's outcome tells of, and "" for any other outcome.
    """

    def __init__(self, name: str, section: str, wait_minutes: float, outage_of: Callable[[T], str]) -> None:
        self._service = Service(name, section, wait_minutes, RETRIES, self._probe)
        self._outage_of = outage_of
        self._patient_seconds = min(PATIENT_SECONDS, 60 * wait_minutes)
        self._has_waited_in_vain = False  # and no repetition has succeeded since
        self._succeeded: Callable[[], Awaitable[T]] | None = None
        self._failed: Callable[[], Awaitable[T]] | None = None

    def note_success(self, attempt: Callable[[], Awaitable[T]]) -> None:
        self._succeeded = attempt

    async def repeat(self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Make an attempt again, and more often if a server fails it; return its last outcome. Raises ServiceDown."""
        self._failed = attempt
        outcomes: list[T] = []
        began = time.monotonic()
        deadline = began if self._has_waited_in_vain else began + self._patient_seconds
        while True:
            with suppress(CallFailed):
                await self._service.call(partial(self._checked, attempt, outcomes), read_only=False)
                self._has_waited_in_vain = False
                return outcomes[-1]
            now = time.monotonic()
            if now >= deadline:
                self._has_waited_in_vain = True
                return outcomes[-1]
            await asyncio.sleep(min(now - began, deadline - now))

    async def _checked(self, attempt: Callable[[], Awaitable[T]], outcomes: list[T]) -> None:
        outcomes.append(await attempt())
        if outage := self._outage_of(outcomes[-1]):
            raise CallFailed(outage)
        self._succeeded = self._succeeded or attempt

    async def _probe(self) -> None:
        attempt = self._succeeded or self._failed
        assert attempt
        await self._checked(attempt, [])
