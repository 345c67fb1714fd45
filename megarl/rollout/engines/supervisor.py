"""Keeps a process running for each engine, and sends commands to several engines at once."""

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
from megarl.runtime.messages.log import CORRECTED, alarm, lasting_alarm
from megarl.workers.failures import FailureCause, WorkerDied

RESTARTS = 3  # the most restarts of an engine in a row, without a finished response in between
BACK_OFF_SECONDS = 1.0  # the wait before the first restart; it doubles with each further restart
POLL_SECONDS = 0.1  # between two checks of whether engines have started or ended
# The engines that get a series of commands. Each maps to its `lives` when the series began, which identifies its
# process: an engine that restarts meanwhile gets none of the remaining commands.
Receivers = dict[EngineReplica, int]


class Supervisor:
    """Starts the engines, restarts those that die or stall, and commands them. It runs on the pool's event loop."""

    def __init__(
        self, config: Config, logs: Path, start: Start, say: Callable[[str], object], nodes: Nodes | None, on_gpu: bool
    ) -> None:
        """Create the engines' replicas and their router, without starting any process.

        `start` is the first message to every engine process; its options are filled in at each start.
        """
        self.config = config
        self._start_message = start
        self.say = say
        self.nodes = nodes
        self._on_gpu = on_gpu
        self.replicas = [EngineReplica(i, logs / f"rollout_{i}.log") for i in range(config.rollout.engines)]
        self.router = RequestRouter(config, self.replicas, on_gpu)
        self.restarts = 0
        self.restarted = Future[None]()  # completes at the next restart; the pool replaces it at each weight sync
        self._launchers: list[EngineLauncher] = nodes.places if nodes else [SingleNodeLauncher(config)]
        self._waves = start_waves(config, len(self._launchers))
        # vLLM measures a GPU's free memory when it starts: two engines that share one must not start together.
        self._start_locks = [asyncio.Lock() if len(self._waves) > 1 else nullcontext() for _ in self._launchers]
        self._may_restart = asyncio.Event()  # set while the engines are awake
        self._may_restart.set()

    async def start(self) -> None:
        """Start all engines and wait for them; then start the tasks that restart engines that die or stall.

        Raises RolloutError if an engine fails to start or another node fails to connect.
        """
        if self.nodes:
            try:
                await self.nodes.meet()
            except WorkerDied as error:
                raise RolloutError(str(error)) from None
        for wave in self._waves:
            starts = (self._first_start(self.replicas[i]) for i in wave)
            failures = await asyncio.gather(*starts, return_exceptions=True)
            for failure in failures:
                if failure:
                    raise failure
        self._tasks = [asyncio.create_task(self._supervise(replica)) for replica in self.replicas]
        self._tasks.append(asyncio.create_task(self._watch_for_stalls()))
        for task in self._tasks:
            task.add_done_callback(self._propagate_task_error)

    def kill_all(self) -> None:
        """Kill every engine's process, and close the connections to the other nodes' agents."""
        for replica in self.replicas:
            replica.kill()
        if self.nodes:
            self.nodes.close()

    # Commands.

    def receivers(self, *states: State) -> Receivers:
        """Return the engines that are in one of these states, each mapped to the number of its current process.

        Without states, return all engines that are running: neither starting nor dead.
        """
        states = states or (State.STALE, State.HEALTHY, State.SUSPECT)
        return {replica: replica.lives for replica in self.replicas if replica.state in states}

    async def command(self, receivers: Receivers, command: Any) -> dict[int, list[Any]]:
        """Run a command on these engines concurrently, and return each engine's results by its index.

        `command` is a message, or a function from an engine's index to its message. An engine that dies is removed from
        `receivers`. If an engine reports an error, all receivers are marked stale and the error is raised.
        """
        if self.router.error:
            raise self.router.error
        calls = []
        for replica, life in receivers.items():
            message = command(replica.index) if callable(command) else command
            calls.append(replica.call(life, message))
        called_replicas = list(receivers)
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        replies = dict(zip(called_replicas, outcomes, strict=True))
        for replica, reply in replies.items():
            if isinstance(reply, WorkerDied):
                receivers.pop(replica, None)
        for reply in replies.values():
            if not isinstance(reply, Done | WorkerDied):
                self.mark_stale(receivers)
                raise reply
        return {replica.index: reply.results for replica, reply in replies.items() if isinstance(reply, Done)}

    def mark_stale(self, receivers: Receivers) -> None:
        """Mark these engines as lacking valid weights, so that they get no requests until a weight sync succeeds."""
        for replica, life in receivers.items():
            replica.mark_stale(life)

    async def serve(self, receivers: Receivers) -> None:
        """Mark these engines as healthy after a weight sync, and dispatch the requests that have been waiting."""
        for replica, life in receivers.items():
            replica.mark_synced(life)
        self.router.enqueue([])

    async def sleep(self, briefly: bool = False) -> None:
        """Put all engines to sleep, which frees their GPU memory and leaves them stale until the next weight sync.

        Until `wake`, no engine restarts, and new requests are refused; with `briefly`, they wait instead.

        This first waits until no engine is starting, because a starting engine would need the GPU that the learner is
        about to take. On GPUs, a restart in progress is killed and postponed to the next rollout. If that rollout is
        also too short for the restart, this waits for the restart to finish.
        """
        self.router.refuses = not briefly
        self._may_restart.clear()
        while loading := [replica for replica in self.replicas if replica.loading]:
            for replica in loading:
                if self._on_gpu and replica.engine and replica.lives > 1 and not replica.postponed:
                    self.say(f"rollout engine {replica.index} is still starting; it restarts with the next rollout")
                    replica.postpone_restart()
            await asyncio.sleep(POLL_SECONDS)
        self.mark_stale(self.receivers())
        arguments = {"keeps_responses": True} if self.config.carries_over else {}
        await self.command(self.receivers(), CallEngine("sleep", arguments))

    async def wake(self) -> None:
        """Have all engines reallocate their GPU memory; then allow restarts and accept new requests again."""
        await self.command(self.receivers(), CallEngine("wake"))
        self._may_restart.set()
        self.router.refuses = False

    # Starts and restarts.

    async def restart(self, index: int, reason: str) -> None:
        """Kill engine `index`, and wait until it gets no more requests. `reason` is reported as the cause of death.

        The engine is then restarted in the background, as after any other death.
        """
        replica = self.replicas[index]
        life = replica.lives
        if replica.state not in (State.STARTING, State.DEAD):
            replica.kill(reason)
        while replica.lives == life and replica.state not in (State.STARTING, State.DEAD):
            await asyncio.sleep(POLL_SECONDS)

    async def _first_start(self, replica: EngineReplica) -> None:
        """Start an engine for the first time, and retry once unless the failure would recur.

        A start can fail by chance: vLLM picks ports before it binds them, and kernel builds can collide. Raises
        RolloutError, or RefusedArguments if the engine has rejected its settings.
        """
        for is_last_attempt in (False, True):
            try:
                return await self._start_process(replica)
            except WorkerDied as died:
                if is_last_attempt or died.would_recur:
                    error_type = RefusedArguments if died.cause is FailureCause.BAD_ARGUMENTS else RolloutError
                    raise error_type(replica.describe(died)) from None
                self.say(alarm(CORRECTED, f"{replica.describe(died)}; trying once more", name="engine_start_failed"))

    async def _start_process(self, replica: EngineReplica) -> None:
        """Start a new process for the engine, and wait until it has loaded the model. Raises WorkerDied."""
        config = self.config
        options = engine_options(config, self._on_gpu) | adapter_options(self._start_message.manifest)
        beside_learner = config.rollout.placement == "colocated" and not config.engines_sleep
        if self._on_gpu and beside_learner and replica.usage.cache_bytes:
            # A restart reuses the earlier KV cache size. Otherwise vLLM would size the cache by profiling the GPU's
            # free memory, which the learner changes meanwhile.
            options.setdefault("kv_cache_memory_bytes", replica.usage.cache_bytes)
        launcher = self._launchers[replica.index % len(self._launchers)]
        await replica.start(launcher, replace(self._start_message, options=options), config.rollout.start_seconds)

    async def _supervise(self, replica: EngineReplica) -> None:
        """Receive the engine's messages; whenever it dies, retry its unfinished requests and start another process.

        Restarts back off exponentially and wait while the engines sleep. This returns only when the engine is given up,
        after more than RESTARTS deaths without a finished response.
        """
        while True:
            cause, unfinished = await replica.listen(self.router.dispatch)
            retry_note = f"; its {len(unfinished)} unfinished responses are generated again" if unfinished else ""
            restart_note = "; starting another" if replica.deaths < RESTARTS else ""
            self.say(alarm(CORRECTED, f"{replica.last_error}{retry_note}{restart_note}", name="engine_died"))
            self.router.retry(unfinished)
            while replica.engine is None:
                replica.count_death(cause, RESTARTS)
                if replica.state is State.DEAD:
                    return self._give_up(replica)
                await asyncio.sleep(BACK_OFF_SECONDS * 2 ** (replica.deaths - 1))
                try:
                    async with self._start_locks[replica.index % len(self._launchers)]:
                        await self._may_restart.wait()
                        await self._start_process(replica)
                except WorkerDied as died:
                    cause = died
                    if not replica.postponed:  # else `sleep` has killed it
                        self.say(
                            alarm(
                                CORRECTED,
                                f"{replica.describe(f'its restart failed: {died}')}",
                                name="engine_restart_failed",
                            )
                        )
            self.restarts += 1
            if not self.restarted.done():
                self.restarted.set_result(None)

    def _give_up(self, replica: EngineReplica) -> None:
        """Report that the engine won't be restarted again. If all engines are now dead, fail all requests."""
        deaths = f"it died {replica.deaths} times without finishing a response, and is given up"
        self.say(lasting_alarm(CORRECTED, replica.describe(deaths), name="engine_lost"))
        if error := self.router.all_dead_error():
            self.router.fail(error)

    async def _watch_for_stalls(self) -> None:
        """Check the engines periodically, forever, and kill any that has work but stalls for rollout.stall_seconds.

        Time in which an engine can't have made progress doesn't count.
        """
        while True:
            stall_seconds = self.config.rollout.stall_seconds
            sleep_start = time.monotonic()
            interval = min(stall_seconds / 10, 1.0)
            await asyncio.sleep(interval)
            # If this process was suspended, the engines most likely were too.
            overslept = time.monotonic() - sleep_start - interval
            suspended_seconds = overslept if overslept > interval else 0.0
            # An engine may wait for others that still finish their responses, or sleep with unfinished ones.
            may_wait = any(replica.reply for replica in self.replicas) or not self._may_restart.is_set()
            for replica in self.replicas:
                if may_wait and not replica.reply:
                    replica.mark_progress()
                replica.check_progress(stall_seconds, suspended_seconds, self.say)

    def _propagate_task_error(self, task: asyncio.Task[None]) -> None:
        """If a supervision task has ended with an exception, fail all requests and commands in progress with it.

        Their responses and replies would never come. The router keeps the first such error, and raises it from then on.
        """
        if not task.cancelled() and (error := task.exception()):
            self.router.error = self.router.error or error
            self.router.fail(error)
            for replica in self.replicas:
                if replica.reply and not replica.reply.done():
                    replica.reply.set_exception(error)
