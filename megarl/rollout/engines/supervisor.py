"""Keeps a process running for each engine, and sends commands to several at once. Runs on the pool's event loop."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

from megarl.config import Config
from megarl.rollout.engines.adapters import adapter_options
from megarl.rollout.engines.engine import EngineLauncher, SingleNodeLauncher, start_waves
from megarl.rollout.engines.messages import CallEngine, Done, Start
from megarl.rollout.engines.nodes import Nodes
from megarl.rollout.engines.options import engine_options
from megarl.rollout.engines.replica import EngineReplica, RefusedArguments, RolloutError, State
from megarl.rollout.engines.router import RequestRouter
from megarl.workers.failures import FailureCause, WorkerDied

RESTARTS = 3  # of an engine that finishes no response in between
BACK_OFF_SECONDS = 1.0  # before the first restart, and double before each further one
POLL_SECONDS = 0.1  # between two looks at whether engines have started
Receivers = dict[EngineReplica, int]  # of a series of commands, each with the number of its process when that began


class Supervisor:
    def __init__(
        self, config: Config, logs: Path, start: Start, say: Callable[[str], object], nodes: Nodes | None, on_gpu: bool
    ) -> None:
        """`start`: the first message to every process, without its options."""
        self.config, self._start, self.say, self.nodes, self._on_gpu = config, start, say, nodes, on_gpu
        self.replicas = [EngineReplica(i, logs / f"rollout_{i}.log") for i in range(config.rollout.engines)]
        self.router = RequestRouter(config, self.replicas, on_gpu)
        self.restarts, self.restarted = 0, Future[None]()  # done at the next restart
        self._places: list[EngineLauncher] = nodes.places if nodes else [SingleNodeLauncher(config)]
        self._waves = start_waves(config, len(self._places))
        # vLLM measures a GPU's free memory when it starts: two engines that share one must not start together.
        self._locks = [asyncio.Lock() if len(self._waves) > 1 else nullcontext() for _ in self._places]
        self._may_restart = asyncio.Event()  # set while the engines are awake
        self._may_restart.set()

    async def start(self) -> None:
        """Start all engines. Raises RolloutError if one doesn't start; later, an engine that dies is restarted."""
        if self.nodes:
            try:
                await self.nodes.meet()
            except WorkerDied as error:
                raise RolloutError(str(error)) from None
        for wave in self._waves:
            starts = (self._first_start(self.replicas[i]) for i in wave)
            for failure in filter(None, await asyncio.gather(*starts, return_exceptions=True)):
                raise failure
        self._tasks = [*map(asyncio.create_task, [*map(self._supervise, self.replicas), self._watch()])]
        for task in self._tasks:
            task.add_done_callback(self._report)

    def kill_all(self) -> None:
        for replica in self.replicas:
            replica.kill()
        if self.nodes:
            self.nodes.close()

    # Commands.

    def receivers(self, *states: State) -> Receivers:
        """Return the engines in these states; without any, all that have started."""
        states = states or (State.STALE, State.HEALTHY, State.SUSPECT)
        return {replica: replica.lives for replica in self.replicas if replica.state in states}

    async def command(self, receivers: Receivers, command: Any) -> dict[int, list[Any]]:
        """Have engines carry out a command, or the one that a function makes of each index; return their results.

        An engine that dies is removed from `receivers`. If one reports an error, all are stale, and it is raised.
        """
        if self.router.error:
            raise self.router.error
        calls = (one.call(n, command(one.index) if callable(command) else command) for one, n in receivers.items())
        replies = dict(zip(list(receivers), await asyncio.gather(*calls, return_exceptions=True), strict=True))
        for replica, reply in replies.items():
            if isinstance(reply, WorkerDied):
                receivers.pop(replica, None)
        for reply in replies.values():
            if not isinstance(reply, Done | WorkerDied):
                self.mark_stale(receivers)
                raise reply
        return {replica.index: reply.results for replica, reply in replies.items() if isinstance(reply, Done)}

    def mark_stale(self, receivers: Receivers) -> None:
        for replica, life in receivers.items():
            replica.mark_stale(life)

    async def serve(self, receivers: Receivers) -> None:
        """Let these engines serve the weights that they have just got, and send them the requests that waited."""
        for replica, life in receivers.items():
            replica.mark_synced(life)
        self.router.enqueue([])

    async def sleep(self, briefly: bool = False) -> None:
        """Put the engines to sleep once none is starting: it would need the GPU that the learner is about to take. A
        restart is put off to the next rollout; if that is too short as well, this waits for it."""
        self.router.refuses = not briefly
        self._may_restart.clear()
        while loading := [replica for replica in self.replicas if replica.loading]:
            for one in loading:
                if self._on_gpu and one.engine and one.lives > 1 and not one.postponed:
                    self.say(f"rollout engine {one.index} is still starting; it restarts with the next rollout")
                    one.postpone_restart()
            await asyncio.sleep(POLL_SECONDS)
        self.mark_stale(self.receivers())
        arguments = {"keeps_responses": True} if self.config.carries_over else {}
        await self.command(self.receivers(), CallEngine("sleep", arguments))

    async def wake(self) -> None:
        await self.command(self.receivers(), CallEngine("wake"))
        self._may_restart.set()
        self.router.refuses = False

    # Starts and restarts.

    async def restart(self, index: int, reason: str) -> None:
        """Kill an engine, and wait until it gets no more requests. It is restarted as after any death."""
        replica = self.replicas[index]
        life = replica.lives
        if replica.state not in (State.STARTING, State.DEAD):
            replica.kill(reason)
        while replica.lives == life and replica.state not in (State.STARTING, State.DEAD):
            await asyncio.sleep(POLL_SECONDS)

    async def _first_start(self, replica: EngineReplica) -> None:
        """Start an engine, in two attempts: vLLM picks ports before it binds them, and kernel builds can collide."""
        for is_last in (False, True):
            try:
                return await self._start_process(replica)
            except WorkerDied as died:
                if is_last or died.would_recur:
                    kind = RefusedArguments if died.cause is FailureCause.BAD_ARGUMENTS else RolloutError
                    raise kind(replica.describe(died)) from None
                self.say(f"{replica.describe(died)}; trying once more")

    async def _start_process(self, replica: EngineReplica) -> None:
        config, options = self.config, engine_options(self.config, self._on_gpu) | adapter_options(self._start.manifest)
        beside_learner = config.rollout.placement == "colocated" and not config.engines_sleep
        if self._on_gpu and beside_learner and replica.usage.cache_bytes:
            # vLLM would size the cache by profiling the GPU's free memory, which the learner changes meanwhile.
            options.setdefault("kv_cache_memory_bytes", replica.usage.cache_bytes)
        place = self._places[replica.index % len(self._places)]
        await replica.start(place, replace(self._start, options=options), config.rollout.start_seconds)

    async def _supervise(self, replica: EngineReplica) -> None:
        """Whenever the engine dies, have its requests retried and start another process, until it is given up."""
        while True:
            cause, unfinished = await replica.listen(self.router.dispatch)
            again = f"; its {len(unfinished)} unfinished responses are generated again" if unfinished else ""
            self.say(f"{replica.last_error}{again}; starting another")
            self.router.retry(unfinished)
            while replica.engine is None:
                replica.count_death(cause, RESTARTS)
                if replica.state is State.DEAD:
                    return self._give_up(replica)
                await asyncio.sleep(BACK_OFF_SECONDS * 2 ** (replica.deaths - 1))
                try:
                    async with self._locks[replica.index % len(self._places)]:
                        await self._may_restart.wait()
                        await self._start_process(replica)
                except WorkerDied as died:
                    cause = died
            self.restarts += 1
            if not self.restarted.done():
                self.restarted.set_result(None)

    def _give_up(self, replica: EngineReplica) -> None:
        self.say(f"rollout engine {replica.index} died {replica.deaths} times without finishing a response: given up")
        if error := self.router.all_dead():
            self.router.fail(error)

    async def _watch(self) -> None:
        """Have every engine's progress checked, but not against time in which it can't have made any."""
        while True:
            limit, slept = self.config.rollout.stall_seconds, time.monotonic()
            await asyncio.sleep(tick := min(limit / 10, 1.0))
            paused = time.monotonic() - slept - tick  # how long this process stood still, and most likely the engines
            # An engine may wait for others that still finish their responses, or sleep with unfinished ones.
            may_wait = any(replica.reply for replica in self.replicas) or not self._may_restart.is_set()
            for replica in self.replicas:
                if may_wait and not replica.reply:
                    replica.mark_progress()
                replica.check_progress(limit, paused if paused > tick else 0.0, self.say)

    def _report(self, task: asyncio.Task[None]) -> None:
        """Raise an unexpected error wherever a response or reply is awaited, because none would come any more."""
        if not task.cancelled() and (error := task.exception()):
            self.router.error = self.router.error or error
            self.router.fail(error)
            for replica in self.replicas:
                if replica.reply and not replica.reply.done():
                    replica.reply.set_exception(error)
