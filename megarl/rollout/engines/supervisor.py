"""The engines' processes: starts them, kills those that stall, and replaces those that die."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Any, Protocol

from megarl.config import Config
from megarl.models.weights import Manifest
from megarl.rollout.engines.engine import EngineLauncher, SingleNodeLauncher, start_waves
from megarl.rollout.engines.hosts import Nodes
from megarl.rollout.engines.member import Member, State
from megarl.rollout.engines.messages import Done, Progress, Start
from megarl.rollout.engines.options import engine_options
from megarl.runtime.phases import get_on
from megarl.workers.failures import FailureCause, WorkerDied

RESTARTS = 3  # of an engine that finishes no response in between
BACK_OFF_SECONDS = 1.0  # before the first restart, and double before each further one
POLL_SECONDS = 0.1  # between two looks at whether engines have started


class RolloutError(RuntimeError):
    """An engine failed; the message says which, why, and where its log is."""


class Client(Protocol):
    """Whoever gives the engines work, and is told what happens to them."""

    config: Config
    members: list[Member]
    on_gpu: bool
    say: Callable[[str], object]

    def on_message(self, member: Member, message: Any) -> None: ...

    def on_death(self, member: Member) -> None:
        """Its process is gone, and will answer nothing that it owes."""

    def on_restart(self) -> None:
        """An engine has a new process, which needs weights."""

    def on_give_up(self) -> None:
        """An engine won't be started again."""

    def on_error(self, error: BaseException) -> None:
        """An unexpected error has ended the supervision of an engine."""


class Supervisor:
    """Keeps a process running for each of the client's members. Its coroutines run on the client's loop."""

    def __init__(self, client: Client, nodes: Nodes | None, ends: tuple[int, ...], manifest: Manifest) -> None:
        self._client, self._members, self._nodes = client, client.members, nodes
        self._ends, self._manifest = ends, manifest
        self._places: list[EngineLauncher] = nodes.places if nodes else [SingleNodeLauncher(client.config)]
        self._tasks: list[asyncio.Task[None]] = []
        self._may_restart = asyncio.Event()
        self._may_restart.set()
        # vLLM measures a GPU's free memory when it starts: two engines that share one must not start together.
        share_gpus = len(start_waves(client.config, len(self._places))) > 1
        self._restart: list[AbstractAsyncContextManager[Any]] = [
            asyncio.Lock() if share_gpus else nullcontext() for _ in self._places
        ]

    async def start(self) -> None:
        """Start all engines. Raises RolloutError if one doesn't start; later, an engine that dies is restarted."""
        if self._nodes:
            try:
                await self._nodes.meet()
            except WorkerDied as error:
                raise RolloutError(str(error)) from None
        for wave in start_waves(self._client.config, len(self._places)):
            await _all(self._first(self._members[i]) for i in wave)
        self._tasks = [asyncio.create_task(self._live(member)) for member in self._members]
        self._tasks.append(asyncio.create_task(self._watch()))
        for task in self._tasks:
            task.add_done_callback(self._report)

    async def pause_restarts(self) -> None:
        """Return once no engine is starting: it would need the GPU that the learner is about to take. Its restart is
        put off to the next rollout; if that is too short as well, this waits for it."""
        self._may_restart.clear()
        while starting := [member for member in self._members if member.begins]:
            for member in starting:
                if self._client.on_gpu and member.engine and member.lives > 1 and not member.postponed:
                    self._client.say(
                        f"rollout engine {member.index} is still starting; it restarts with the next rollout"
                    )
                    member.postponed, member.deaths = True, member.deaths - 1
                    member.engine.kill()
            await asyncio.sleep(POLL_SECONDS)

    def resume_restarts(self) -> None:
        self._may_restart.set()

    def kill_all(self) -> None:
        for member in self._members:
            if member.engine:
                member.engine.kill()
        if self._nodes:
            self._nodes.close()

    async def _first(self, member: Member) -> None:
        """Start an engine, in two attempts: vLLM picks ports before it binds them, and kernel builds can collide."""
        for is_last in (False, True):
            try:
                return await self._begin(member)
            except WorkerDied as died:
                if is_last or died.would_recur:
                    raise RolloutError(member.of(died)) from None
                self._client.say(f"{member.of(died)}; trying once more")

    async def _begin(self, member: Member) -> None:
        """Start a process and load the model in it. Raises WorkerDied."""
        member.lives, member.state, member.begins = member.lives + 1, State.STARTING, True
        place = self._places[member.index % len(self._places)]
        limit = self._client.config.rollout.start_seconds
        try:
            async with asyncio.timeout(limit):
                engine = member.engine = await place.start(member.index, member.lives, member.log_path)
                engine.send(Start(self._options(member), self._ends, self._manifest))
                reply = await engine.receive()
            assert isinstance(reply, Done), f"{reply} before the engine has started"
        except (WorkerDied, TimeoutError) as died:
            if member.engine:
                member.engine.kill()
            member.engine = None
            if isinstance(died, TimeoutError):
                late = f"not ready within {limit:g} s; raise rollout.start_seconds"
                raise WorkerDied(late, FailureCause.START_TIMEOUT) from None
            raise
        finally:
            member.begins = False
        member.state, member.postponed = State.STALE, False

    def _options(self, member: Member) -> dict[str, Any]:
        """Return the arguments of vllm.LLM for an engine's next process."""
        config, on_gpu = self._client.config, self._client.on_gpu
        options = engine_options(config, on_gpu)
        beside_learner = config.rollout.placement == "colocated" and not config.engines_sleep
        if on_gpu and beside_learner and member.usage.cache_bytes:
            # vLLM would size the cache by profiling the GPU's free memory, which the learner changes meanwhile.
            options.setdefault("kv_cache_memory_bytes", member.usage.cache_bytes)
        return options

    async def _live(self, member: Member) -> None:
        """Take in an engine's messages; when it dies, start another."""
        while True:
            assert member.engine
            try:
                while True:
                    self._hear(member, await member.engine.receive())
            except WorkerDied as died:
                cause = str(died)
            member.engine.kill()
            member.engine, member.state, member.last_words = None, State.STARTING, member.of(cause)
            self._client.on_death(member)
            while member.engine is None:
                member.deaths += 1
                if member.deaths > RESTARTS:
                    return self._give_up(member, cause)
                await asyncio.sleep(BACK_OFF_SECONDS * 2 ** (member.deaths - 1))
                try:
                    async with self._restart[member.index % len(self._places)]:
                        await self._may_restart.wait()
                        await self._begin(member)
                except WorkerDied as died:
                    cause = str(died)
            self._client.on_restart()

    def _hear(self, member: Member, message: Any) -> None:
        """Pass a message on. An engine whose steps yield no token still reports, but counts as silent."""
        if not (isinstance(message, Progress) and message.tokens == member.tokens):
            member.heard = time.monotonic()
            get_on()
            if member.state is State.SUSPECT:
                member.state = State.HEALTHY
        self._client.on_message(member, message)

    def _give_up(self, member: Member, cause: str) -> None:
        member.state, member.last_words = State.DEAD, member.of(cause)
        self._client.say(
            f"rollout engine {member.index} died {member.deaths} times without finishing a response: given up"
        )
        self._client.on_give_up()

    def _report(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()):
            self._client.on_error(error)

    async def _watch(self) -> None:
        """Kill engines that have unfinished work and make no progress."""
        while True:
            limit, slept = self._client.config.rollout.stall_seconds, time.monotonic()
            await asyncio.sleep(tick := min(limit / 10, 1.0))
            paused = time.monotonic() - slept - tick  # how long this process stood still, and most likely the engines
            updating = any(member.reply for member in self._members)
            for member in self._members:
                member.heard += paused if paused > tick else 0.0
                if updating and not member.reply:  # it waits for engines that still finish their responses
                    member.heard = time.monotonic()
                silent = time.monotonic() - member.heard
                if member.engine is None or member.state is State.STARTING or not member.owes or silent < limit / 2:
                    continue
                if silent < limit:
                    if member.state is State.HEALTHY:
                        member.state = State.SUSPECT
                        self._client.say(
                            f"waiting {silent:.0f} s for rollout engine {member.index}: {len(member.work)} responses "
                            f"unfinished, {member.tokens} tokens at its last report (log: {member.log_path})"
                        )
                else:
                    self._client.say(f"rollout engine {member.index} has been silent for {silent:.0f} s and is killed")
                    member.engine.kill()
                    member.heard = time.monotonic()  # if a driver holds the process, each kill blocks this loop


async def _all(tasks: Iterable[Awaitable[None]]) -> None:
    """Wait for every task to end; then raise the first error, if any."""
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
