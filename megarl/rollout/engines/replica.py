"""One rollout engine across all of its processes: its state, which only this file changes, and its requests."""

import asyncio
import itertools
import os
import time
from collections.abc import Callable, Set
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path
from typing import Any

from megarl.rollout.engines.engine import Engine, EngineLauncher
from megarl.rollout.engines.messages import Abort, Done, Finished, Progress, Refused, Request, Sampling, Start, Submit
from megarl.rollout.engines.usage import Usage
from megarl.runtime.phases import report_progress
from megarl.types import GuardError
from megarl.workers.failures import FailureCause, WorkerDied


class RolloutError(RuntimeError):
    """An engine failed; the message says which, why, and where its log is."""


class RefusedArguments(RolloutError, GuardError):
    """An engine has rejected its settings."""

    is_final = os.environ.get("MEGARL_ATTEMPT", "0") == "0"  # if an earlier attempt could start, the node has changed


class State(StrEnum):
    STARTING = "starting"
    STALE = "stale"  # has no weights, or refused the last ones: serves nothing before a complete sync
    HEALTHY = "healthy"
    SUSPECT = "suspect"  # has unfinished work and has made no progress for half of rollout.stall_seconds
    DEAD = "dead"  # won't be started again


@dataclass
class PendingRequest:
    number: int
    request: Request
    sampling: Sampling
    response: asyncio.Future[Any]

    def fail(self, error: BaseException) -> None:
        if not self.response.done():
            self.response.set_exception(error)


@dataclass(eq=False)
class EngineReplica:
    """STARTING -> STALE <-> HEALTHY <-> SUSPECT. A death leads back to STARTING, and too many of them to DEAD."""

    index: int
    log_path: Path
    state: State = State.STARTING
    engine: Engine | None = None  # its current process
    in_flight: dict[int, PendingRequest] = field(default_factory=dict)
    reply: asyncio.Future[Done] | None = None  # to the command that it is carrying out
    loading: bool = False  # whether its next process is loading the model
    heard: float = 0.0  # when it last made progress, or got work after having none
    tokens: int = 0  # of its unfinished responses, at its last report
    busy: float = 0.0  # seconds of generation, in all of its processes
    busy_before: float = 0.0  # the part of `busy` from processes that died
    usage: Usage = field(default_factory=Usage)  # since the metrics were last taken
    cache_tokens: int = 0  # that its prefix cache holds; 0: it has none
    postponed: bool = False  # whether its restart has been put off to the next rollout once already
    lives: int = 0  # processes started so far
    deaths: int = 0  # since it last finished a response
    host: str = ""  # of its latest process
    last_error: str = ""
    killed_for: str = ""  # what to report in place of the signal

    def describe(self, what: object) -> str:
        return f"rollout engine {self.index}: {what} (host: {self.host}, log: {self.log_path})"

    def take_usage(self) -> Usage:
        usage, self.usage = self.usage, self.usage.continued()
        return usage

    # Transitions.

    async def start(self, place: EngineLauncher, start: Start, seconds: float) -> None:
        """Start a process and load the model in it. Raises WorkerDied."""
        self.state, self.lives, self.loading = State.STARTING, self.lives + 1, True
        try:
            async with asyncio.timeout(seconds):
                engine = self.engine = await place.start(self.index, self.lives, self.log_path)
                engine.send(start)
                reply = await engine.receive()
            assert isinstance(reply, Done), f"{reply} before the engine has started"
        except (WorkerDied, TimeoutError) as died:
            self.kill()
            self.engine = None
            if isinstance(died, TimeoutError):
                late = f"not ready within {seconds:g} s; raise rollout.start_seconds"
                raise WorkerDied(late, FailureCause.START_TIMEOUT) from None
            raise
        finally:
            self.loading, self.host = False, getattr(place, "host", "unknown")
        self.state, self.postponed = State.STALE, False
        self.cache_tokens = reply.results[0] if reply.results else 0

    def mark_synced(self, life: int) -> None:
        if life == self.lives and self.state is State.STALE:
            self.state = State.HEALTHY

    def mark_stale(self, life: int) -> None:
        if life == self.lives and self.engine:
            self.state = State.STALE

    def mark_progress(self) -> None:
        self.heard = time.monotonic()

    def check_progress(self, limit: float, paused: float, say: Callable[[str], object]) -> None:
        """With unfinished work and no progress, it is suspect after half of `limit` seconds, and killed after all of
        them. The last `paused` seconds don't count."""
        self.heard = min(self.heard + paused, time.monotonic())
        silent = time.monotonic() - self.heard
        if self.state in (State.STARTING, State.DEAD) or not (self.in_flight or self.reply) or silent < limit / 2:
            return
        if silent >= limit:
            self.kill(f"it has made no progress for {silent:.0f} s and is killed")
            self.mark_progress()  # if a driver holds the process, each kill blocks the event loop
        elif self.state is State.HEALTHY:
            self.state = State.SUSPECT
            say(
                f"waiting {silent:.0f} s for rollout engine {self.index}: {len(self.in_flight)} responses unfinished, "
                f"{self.tokens} tokens at its last report (host: {self.host}, log: {self.log_path})"
            )

    def kill(self, reason: str = "") -> None:
        self.killed_for = reason
        if self.engine:
            self.engine.kill()

    def postpone_restart(self) -> None:
        """Kill the process that is loading, which doesn't count as a death."""
        self.postponed, self.deaths = True, self.deaths - 1
        self.kill()

    def count_death(self, cause: WorkerDied, most: int) -> None:
        self.deaths += 1
        if self.deaths > most:
            self.state, self.last_error = State.DEAD, self.describe(cause)

    # Requests and commands.

    def submit(self, requests: list[PendingRequest], fresh: bool) -> None:
        assert self.engine
        if not (self.in_flight or self.reply):
            self.mark_progress()
        self.in_flight |= {one.number: one for one in requests}
        for sampling, alike in itertools.groupby(requests, key=lambda one: one.sampling):
            self.engine.send(Submit([(one.number, one.request) for one in alike], sampling, fresh))

    def abort(self, numbers: Set[int]) -> None:
        if self.engine and (own := sorted(numbers & self.in_flight.keys())):
            for number in own:
                del self.in_flight[number]
            self.engine.send(Abort(own))

    async def call(self, life: int, command: Any) -> Done:
        """Have its `life`th process carry out a command. Raises WorkerDied, or the error that the engine reports."""
        if life != self.lives or not self.engine:
            raise WorkerDied
        self.reply, self.heard = asyncio.get_running_loop().create_future(), time.monotonic()
        self.engine.send(command)
        done = await self.reply
        if done.error:
            raise type(done.error)(self.describe(done.error))
        return done

    async def listen(self, on_message: Callable[[], None]) -> tuple[WorkerDied, list[PendingRequest]]:
        """Take in the process's messages until it dies; return the cause, and the requests that it left unfinished."""
        assert self.engine
        try:
            while True:
                self._receive(await self.engine.receive())
                on_message()
        except WorkerDied as died:
            self.last_error = self.describe(self.killed_for or died)
            self.kill()
            self.engine, self.state = None, State.STARTING
            self.busy_before, self.usage.is_full = self.busy, False
            if self.reply:
                self.reply.set_exception(died)
            unfinished, self.in_flight, self.reply = list(self.in_flight.values()), {}, None
            return died, unfinished

    def _receive(self, message: Any) -> None:
        # An engine whose steps yield no token still reports, but makes no progress.
        if not (isinstance(message, Progress) and message.tokens == self.tokens):
            self.mark_progress()
            report_progress()
            if self.state is State.SUSPECT:
                self.state = State.HEALTHY
        match message:
            case Done():
                assert self.reply, "an answer to no question"
                self.reply.set_result(message)
                self.reply = None
            case Finished(responses, busy, usage):
                self.busy, self.deaths = self.busy_before + busy, 0
                self.usage.add(usage)
                for number, response in responses:
                    if (pending := self.in_flight.pop(number, None)) and not pending.response.done():
                        pending.response.set_result(replace(response, engine=self.index))
            case Refused(number, reason) if number in self.in_flight:
                self.in_flight.pop(number).fail(RolloutError(self.describe(reason)))
            case Progress(tokens, busy, usage):
                self.tokens, self.busy = tokens, self.busy_before + busy
                self.usage.add(usage)
