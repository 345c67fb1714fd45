"""The worker processes of one reward, on all nodes, and the queue of calls that they take from.

A worker takes the next call as soon as it has nothing to compute, so a slow call holds up no other, and async calls
overlap. Workers start when calls wait. Everything here runs on one event loop.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import Counter, deque
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

from megarl.plugins.snapshot import Snapshot
from megarl.rewards.messages import Awaits, Blocked, Call, Cancel, Cancelled, Done, Failed, Load, Loaded, Waiting
from megarl.rewards.scoring import Completion, Limits, Score, TrainerState
from megarl.runtime.messages.log import CORRECTED, lasting_alarm
from megarl.runtime.phases import report_progress
from megarl.types import RewardStatus, ServiceDown, UserError
from megarl.workers.failures import FailureCause, WorkerDied
from megarl.workers.parcels import Shared
from megarl.workers.process import HERE, Node, WorkerHandle, WorkerSpec
from megarl.workers.services.outages import Origin
from megarl.workers.services.waits import note_wait
from megarl.workers.user_code import load_code, waited_for_core

# sympy's search order depends on hashes; each of malloc's arenas takes 64 MiB of the address space.
SPEC = WorkerSpec("megarl.rewards.worker", {"PYTHONHASHSEED": "0", "MALLOC_ARENA_MAX": "2"}, runs_user_code=True)
STARTS = 3  # failed starts in a row after which a node is given up
ATTEMPTS = 2  # at a call whose workers die or get stuck while they run nothing else
SPLIT = 8  # calls that were lost together are repeated in sets this many times smaller, until the culprit is alone
MOST_WALL_TIMES = 10  # a group may take as long as this many responses; the run's watchdog must not end first
CANCEL_SECONDS = 10.0  # for a worker to give a call up, or the call's own limit if that is less


class NoVerdict(Exception):
    """A call has failed: TIMEOUT or ERROR."""

    def __init__(self, status: RewardStatus, reason: str, origin: Origin = Origin.RESPONSE) -> None:
        super().__init__(reason)
        self.status, self.origin = status, origin

    @property
    def may_be_policys(self) -> bool:
        """Whether a response of the call can have caused the failure."""
        return self.origin is Origin.RESPONSE


class SharedBatch(NamedTuple):
    """An argument that a scorer gets as a Batch."""

    prompt: Shared
    completions: Sequence[Completion]
    state: TrainerState


@dataclass(eq=False)
class _Call:
    argument: Any
    cpu_seconds: float
    wall_seconds: float
    result: asyncio.Future[list[Score]]
    concurrency_limit: int  # most calls that its worker may have at once
    losses: int = 0
    seconds: float = 0.0  # that count against `wall_seconds`
    cancelled: bool = False


@dataclass(eq=False)
class _Worker:
    node: Node
    process: WorkerHandle | None = None  # None: it starts
    calls: dict[int, _Call] = field(default_factory=dict)
    computes: int | None = None  # its latest call, until that ends or waits
    served: int = 0
    concurrency_limit: int = 1 << 30
    retired: bool = False  # it finishes its calls, and another has its place
    stuck: str = ""  # why it was killed
    is_blocked_by_server: bool = False
    waited: float = 0.0  # for a core, when its clocks last moved
    done: list[int] = field(default_factory=list)  # the calls that have ended since then
    prompts: dict[int, int] = field(default_factory=dict)  # that it keeps, as `Shared.parcel` notes them

    def takes(self, call: _Call) -> bool:
        is_free = self.process is not None and self.computes is None and not self.retired
        return is_free and len(self.calls) < min(self.concurrency_limit, call.concurrency_limit)


class Workers:
    """Runs the calls of one reward. A node on which it can't be loaded is left out, which `say` reports."""

    def __init__(
        self,
        load: Load,
        limits: Limits,
        files: Snapshot,
        nodes: Sequence[Node],
        say: Callable[[str], object],
        python: str | None = None,
        log: Path | None = None,
    ) -> None:
        self._spec = replace(SPEC, python=python, log=log and log.absolute())
        self._load, self._limits, self._files, self._say = load, limits, files, say
        self._nodes: list[Node] = [HERE, *(nodes if limits.all_nodes else ())]
        self._workers: list[_Worker] = []
        self._waiting: deque[_Call] = deque()
        self._checks: list[asyncio.Future[bool]] = []  # who waits for a worker to be ready
        self.loaded: Loaded | None = None  # None until a worker is ready
        self.call_count = 0
        self._running = 0
        self._numbers = itertools.count()
        self._failed_starts: Counter[Node] = Counter()
        self._tasks: set[asyncio.Task[None]] = set()
        self._watches = False

    async def ready(self) -> bool:
        """Wait until a worker is ready; return whether it scores whole groups. Raises as `call` does."""
        self._checks.append(check := asyncio.get_running_loop().create_future())
        self._dispatch()
        return await check

    async def is_batched(self) -> bool:
        return await self.ready() if self.loaded is None else self.loaded.batched

    async def call(self, argument: Any, responses: int = 1) -> list[Score]:
        """Return the scores of these responses.

        Raises NoVerdict and ServiceDown; UserError or RuntimeError if no worker starts.
        """
        self.call_count += 1
        limits, result = self._limits, asyncio.get_running_loop().create_future()
        times = limits.cpu_seconds * responses, limits.wall_seconds * min(responses, MOST_WALL_TIMES)
        self._waiting.append(_Call(argument, *times, result, limits.concurrency))
        self._dispatch()
        return await result

    def _dispatch(self) -> None:
        """Hand waiting calls to workers that are free, and start workers for the others."""
        while self._waiting and self._running < self._limits.concurrency:
            call = self._waiting[0]
            if not call.result.done():  # else its caller has given up
                worker = next((worker for worker in self._workers if worker.takes(call)), None)
                if worker is None:
                    break
                self._begin(worker, call)
            self._waiting.popleft()
        if self._checks and self.loaded and any(worker.process for worker in self._workers):
            while self._checks:
                _settle(self._checks.pop(), self.loaded.batched)
        wanted = max(min(len(self._waiting), self._limits.concurrency - self._running), bool(self._checks))
        while wanted and (node := self._node_with_room()) and wanted > sum(not one.process for one in self._workers):
            self._workers.append(worker := _Worker(node))
            self._start(self._live(worker))

    def _node_with_room(self) -> Node | None:
        counts = Counter(worker.node for worker in self._workers if not worker.retired)
        node = min(self._nodes, key=counts.__getitem__)
        return node if counts[node] < self._limits.workers else None

    def _begin(self, worker: _Worker, call: _Call) -> None:
        assert worker.process
        number = worker.computes = next(self._numbers)
        worker.concurrency_limit = (
            min(worker.concurrency_limit, call.concurrency_limit) if worker.calls else call.concurrency_limit
        )
        worker.calls[number], call.seconds, call.cancelled = call, 0.0, False
        worker.served += 1
        self._running += 1
        argument, prompt = call.argument, None
        if isinstance(argument, SharedBatch):
            opens_our_files = worker.node is HERE and not self._spec.python  # which may run in a container
            prompt = argument.prompt.parcel(None if opens_our_files else worker.prompts)
            argument = argument.completions, argument.state
        worker.process.stream.send(Call(number, argument, call.cpu_seconds, prompt))
        if not self._watches:
            self._watches = True
            self._start(self._watch())

    def _start(self, coroutine: Coroutine[Any, Any, None]) -> None:
        self._tasks.add(task := asyncio.create_task(coroutine))
        task.add_done_callback(self._finished)

    def _finished(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()):  # unexpected: nobody may be left waiting
            self._fail(error)

    async def _live(self, worker: _Worker) -> None:
        """Run a worker from its start to its end."""
        try:
            await self._serve(worker)
        except Exception as error:
            for call in worker.calls.values():
                _settle(call.result, error)
            raise
        finally:
            self._workers.remove(worker)
            self._running -= len(worker.calls)
            if worker.process:
                worker.process.kill()
        self._dispatch()

    async def _serve(self, worker: _Worker) -> None:
        try:
            process = await worker.node.spawn(self._spec.on(worker.node))
            self.loaded = await load_code(process, self._files, self._load)
        except (UserError, WorkerDied) as error:
            self._not_started(worker.node, error)
            return
        worker.process, self._failed_starts[worker.node] = process, 0
        while worker.calls or not worker.retired:
            self._dispatch()
            try:
                self._hear(worker, await process.stream.receive())
            except EOFError:
                worker.retired = True
                self._lost(worker, await process.wait())
                return

    def _hear(self, worker: _Worker, message: Awaits | Waiting | Blocked | Done | Failed | Cancelled) -> None:
        if isinstance(message, Blocked):
            worker.is_blocked_by_server = message.by_server
            return
        if message.number == worker.computes:
            worker.computes = None
        if isinstance(message, Waiting):
            worker.calls[message.number].seconds = 0.0
            note_wait(message.wait)
        elif not isinstance(message, Awaits):
            report_progress()
            call = worker.calls.pop(message.number)
            self._running -= 1
            if isinstance(message, Cancelled):
                reason = f"no result within {call.wall_seconds:g} s (reward.timeout_seconds)"
                _settle(call.result, _failure(RewardStatus.TIMEOUT, reason, message.origin))
            elif isinstance(message, Failed) and message.is_outage:
                for one in (call, *self._waiting, *(own for other in self._workers for own in other.calls.values())):
                    _settle(one.result, ServiceDown(message.reason))
            else:
                worker.done.append(message.number)
                if isinstance(message, Done):
                    _settle(call.result, message.scores)
                else:
                    _settle(call.result, NoVerdict(RewardStatus.ERROR, message.reason, message.origin))
        worker.retired |= worker.served >= self._limits.recycle_after or isinstance(message, Failed) and message.worn

    def _lost(self, worker: _Worker, died: WorkerDied) -> None:
        """Repeat the calls of a lost worker. Only a call that was alone in it is blamed."""
        for call in worker.calls.values():
            if len(worker.calls) > 1:
                call.concurrency_limit = max(len(worker.calls) // SPLIT, 1)
            elif died.cause is FailureCause.CPU_LIMIT:
                _settle(call.result, NoVerdict(RewardStatus.TIMEOUT, f"more than {call.cpu_seconds:g} s of CPU time"))
            else:
                call.losses, call.concurrency_limit = call.losses + 1, 1
                if call.losses == ATTEMPTS:
                    origin = Origin.SERVER if worker.stuck and worker.is_blocked_by_server else Origin.RESPONSE
                    _settle(call.result, _failure(RewardStatus.ERROR, f"the worker {worker.stuck or died}", origin))
            if not call.result.done():
                self._waiting.append(call)

    def _not_started(self, node: Node, error: UserError | WorkerDied) -> None:
        self._failed_starts[node] += 1
        name = self._load.name
        has_loaded = self.loaded is not None  # then the code is sound, and the machine has had a fault
        final = isinstance(error, UserError) or (error.would_recur and not has_loaded)
        if not final and self._failed_starts[node] < STARTS:
            return
        self._failed_starts[node] = 0
        if node is not HERE:
            if node in self._nodes:
                self._nodes.remove(node)
                why = error if isinstance(error, UserError) else f"its worker {error}"
                self._say(
                    lasting_alarm(
                        CORRECTED,
                        f"reward {name} runs without {node.name} ({node.host}): {why}",
                        name="reward_node_lost",
                    )
                )
        elif isinstance(error, UserError):
            self._fail(error)
        elif ":" in name and not has_loaded:
            module = name.partition(":")[0]
            self._fail(UserError(f"reward.name={name}: module {module} can't be imported (the worker {error})"))
        else:
            self._fail(RuntimeError(f"{STARTS} reward workers in a row were lost at their start: the worker {error}"))

    def _fail(self, error: BaseException) -> None:
        while self._waiting:
            _settle(self._waiting.pop().result, error)
        while self._checks:
            _settle(self._checks.pop(), error)

    async def _watch(self) -> None:
        """Enforce the limit of wall time, while calls run.

        Waiting for a core doesn't count, nor does time in which this process stood still. A call's clock starts again
        whenever an earlier call of its worker ends: it may have queued behind that one, at the function's semaphore.
        """
        tick = min(self._limits.wall_seconds / 10, 1.0)
        while self._running:
            began = time.monotonic()
            await asyncio.sleep(tick)
            passed = min(time.monotonic() - began, 2 * tick)
            for worker in self._workers:
                if worker.calls and worker.process:
                    self._move_clocks(worker, worker.process, passed)
        self._watches = False

    def _move_clocks(self, worker: _Worker, handle: WorkerHandle, passed: float) -> None:
        before, worker.waited = worker.waited, waited_for_core(handle.process.pid)
        passed = max(passed - max(worker.waited - before, 0.0), 0.0)
        first_done, worker.done = min(worker.done, default=None), []
        for number, call in worker.calls.items():
            has_queued = first_done is not None and first_done < number and not call.cancelled
            call.seconds = 0.0 if has_queued else call.seconds + passed
            if call.seconds <= call.wall_seconds:
                continue
            if number == worker.computes or call.seconds > call.wall_seconds + min(call.wall_seconds, CANCEL_SECONDS):
                worker.stuck = f"was stuck for {call.wall_seconds:g} s (reward.timeout_seconds)"
                handle.kill()
                return
            if not call.cancelled:
                call.cancelled = True
                handle.stream.send(Cancel(number))


def _failure(status: RewardStatus, reason: str, origin: Origin) -> NoVerdict:
    """Return the failure of a call that has exceeded its wall time, or has lost its worker."""
    return NoVerdict(status, f"{reason}, waiting for a server" if origin is Origin.SERVER else reason, origin)


def _settle(future: asyncio.Future[Any], outcome: Any) -> None:
    if future.done():
        return
    if isinstance(outcome, BaseException):
        future.set_exception(outcome)
    else:
        future.set_result(outcome)
