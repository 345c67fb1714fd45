"""The one policy for judges, reward models, teachers and MCP servers: when to repeat, wait, give up a call, or stop.

A refusal is repeated at the pace that the service allows. After any other failure, a probe tells whose fault it was.
If the probe is answered, the call uses up a retry. If not, the service is down, and the call waits for it.

The clients' own retries can do neither: each sees only its own request.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import deque
from collections.abc import Awaitable, Callable, Hashable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from megarl.types import ServiceDown
from megarl.workers.services.errors import CallFailed, Refused
from megarl.workers.services.pacing import Pacer
from megarl.workers.services.waits import REPORT_SECONDS, Wait, note_wait

T = TypeVar("T")
Probe = Callable[[], Awaitable[object]]  # raises CallFailed

WAIT_MINUTES, CHECK_MINUTES = 30.0, 0.05  # for a service that is down: in a run by default, and before it
RETRY_SECONDS, LONGEST_RETRY = 0.5, 8.0
LONE_REFUSAL_SECONDS = 90.0  # outlasts a per-minute limit; a request that is still refused may be too large for it
# A server may pass its probe and fail every call. After so many problems in a row, calls go singly; then it is down.
DOUBTFUL, HOPELESS = 3, 16
GOOD_CALLS = 4  # that take turns as the probe: what one has asked for may be gone
_jitter = random.Random()  # the user's code may rely on its seed of the global generator


@dataclass(frozen=True)
class Caller:
    """Whoever a task calls services for."""

    on_wait: Callable[[Wait], object] = note_wait  # called every `seconds` while a call lasts
    seconds: float = REPORT_SECONDS
    problem: Hashable = None  # identifies the prompt, for calls that name none


CALLER: ContextVar[Caller] = ContextVar("caller")


class Service:
    """A service, as the calls of one event loop see it. `section`: the config section that has its wait_minutes.

    `probe` is a request that a healthy service answers. It serves until a read-only call has succeeded.
    """

    def __init__(self, name: str, section: str, wait_minutes: float, retries: int, probe: Probe) -> None:
        self._name, self._section, self._patience, self._retries = name, section, 60 * wait_minutes, retries
        self._probe = probe
        self._good: deque[Probe] = deque(maxlen=GOOD_CALLS)
        self._pacer, self._probing, self._singly = Pacer(), asyncio.Lock(), asyncio.Lock()
        self._replied = 0.0  # when a call last succeeded
        self._was_up = self._was_down = 0.0  # when the last answered request was sent; when a probe last failed
        self._trouble, self._troubled = "", 0.0  # the last failure, and its time
        self._lost: set[Hashable] = set()  # the problems whose calls were given up one after the other
        self._lost_at = 0.0

    async def call(
        self,
        attempt: Callable[[], Awaitable[T]],
        problem: Hashable = None,
        *,
        read_only: bool = True,
        idempotent: bool = True,
    ) -> T:
        """Return the result of `attempt`, which limits its own time and raises CallFailed.

        Raises CallFailed if the service works but fails this call, and ServiceDown.
        """
        caller = CALLER.get(Caller())
        repeated = partial(self._repeated, attempt, read_only, idempotent, problem or caller.problem)
        reporting = asyncio.create_task(self._report(caller))
        try:
            if len(self._lost) >= DOUBTFUL:
                async with self._singly:
                    if len(self._lost) >= HOPELESS:
                        raise self._down()
                    if len(self._lost) >= DOUBTFUL:
                        pause = self._patience / 2 ** (HOPELESS - len(self._lost))  # they add up to wait_minutes
                        await asyncio.sleep(self._lost_at + pause - time.monotonic())
                        return await repeated()
            return await repeated()
        finally:
            reporting.cancel()

    async def _repeated(
        self, attempt: Callable[[], Awaitable[T]], read_only: bool, idempotent: bool, problem: Hashable
    ) -> T:
        began, strikes = time.monotonic(), 0
        while True:
            sent = await self._pacer.turn()
            if not idempotent and self._was_down > self._was_up:  # sent into an outage, the call would be lost
                await self._until_up(self._was_down, began)
                continue
            try:
                result = await attempt()
            except CallFailed as failure:
                self._trouble, self._troubled = str(failure), (failed := time.monotonic())
                if isinstance(failure, Refused):
                    self._pacer.refused(sent, failure.retry_after)
                    if failed - max(began, self._replied) < LONE_REFUSAL_SECONDS or not self._good:
                        self._check_patience(began)
                        continue
                await asyncio.sleep(min(RETRY_SECONDS * 2**strikes, LONGEST_RETRY) * _jitter.uniform(0.5, 1))
                await self._until_up(failed, began)
                is_its_own = self._was_down < sent
                strikes += is_its_own
                is_used_up = strikes > self._retries or is_its_own and failure.would_recur
                if is_used_up or failure.may_have_run and not idempotent:
                    if is_its_own:
                        self._count_lost(problem, began)
                    raise
            else:
                self._answered(sent)
                self._replied, self._lost = time.monotonic(), set()
                if read_only:
                    self._good.append(attempt)
                return result

    async def _until_up(self, failed: float, began: float) -> None:
        """Wait until a request that was sent after `failed` has been answered. Raises ServiceDown."""
        async with self._probing:
            while self._was_up < failed:
                if self._was_down >= failed:
                    self._check_patience(began)
                sent = await self._pacer.turn()
                try:
                    await (self._good[-1] if self._good else self._probe)()
                except CallFailed as failure:
                    self._good.rotate()
                    self._trouble, self._troubled = str(failure), time.monotonic()
                    self._was_down = self._troubled
                    self._pacer.refused(sent, failure.retry_after if isinstance(failure, Refused) else 0.0)
                else:
                    self._answered(sent)

    def _answered(self, sent: float) -> None:
        self._was_up = max(self._was_up, sent)
        self._pacer.replied()

    def _count_lost(self, problem: Hashable, began: float) -> None:
        """Calls that failed together, or for one problem, count once: they may have one cause."""
        if began > max(self._lost_at, self._replied) and problem not in self._lost:
            self._lost.add(problem)
            self._lost_at = time.monotonic()

    def _check_patience(self, began: float) -> None:
        if time.monotonic() - max(began, self._replied) > self._patience and self._pacer.pauses > self._retries:
            raise self._down() from None

    def _down(self) -> ServiceDown:
        return ServiceDown(f"{self._name} doesn't answer ({self._trouble})")

    async def _report(self, caller: Caller) -> None:
        began = time.monotonic()
        while True:
            await asyncio.sleep(caller.seconds)
            trouble = self._trouble if self._troubled >= began or self._lost else ""
            limit = f"{self._section}.wait_minutes={self._patience / 60:g}"
            caller.on_wait(Wait(self._name, trouble, time.monotonic() - max(began, self._replied), limit))
