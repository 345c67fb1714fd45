"""All engines of a run on one event loop: distributes requests, takes in responses, and replaces engines that die."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, nullcontext
from pathlib import Path
from typing import Any

from megarl.config import Config
from megarl.models.weights import Manifest
from megarl.rollout.engines.engine import (
    Engine,
    EngineDied,
    Here,
    Place,
    check_node_count,
    engine_options,
    has_gpus,
    start_waves,
)
from megarl.rollout.engines.hosts import Nodes
from megarl.rollout.engines.member import Member, State, Work
from megarl.rollout.engines.messages import (
    Abort,
    Done,
    Finished,
    Progress,
    Refused,
    Request,
    Response,
    Sampling,
    Sleep,
    Start,
    Submit,
    Wake,
)
from megarl.rollout.engines.scheduling import Affinity, RequestQueue, uses_queue
from megarl.rollout.engines.usage import usage_metrics
from megarl.rollout.weight_sync.transfer import DamagedWeights, WeightTransferError
from megarl.runtime.phases import get_on
from megarl.types import Metrics

OnResponse = Callable[[int, Response], object]  # called with the place of a request in the list, and its response
Receivers = dict[Member, Engine]  # of a command: member -> its process at that time
START_SECONDS = 1800  # for an engine to load its model, from a disk whose files aren't cached yet
RESTARTS = 3  # of an engine that finishes no response in between
BACK_OFF_SECONDS = 1.0  # before the first restart, and double before each further one
POLL_SECONDS = 0.1  # between two looks at whether engines have started
# Beginnings of the reasons for which a second attempt at the first start would fail too.
LASTING = ("ValueError", "ValidationError", "TypeError", "NotImplementedError", "not ready within")


class RolloutError(RuntimeError):
    """An engine failed; the message says which, why, and where its log is."""


KINDS: list[type[RuntimeError]] = [WeightTransferError, DamagedWeights]  # of errors that an engine reports by name


class Fleet:
    """vLLM engines, each a process of its own, controlled by coroutines of one loop.

    When an engine dies, its unfinished work is repeated with the same random numbers: by the other engines, or by its
    replacement once that has weights. `say` reports it.
    """

    def __init__(
        self,
        config: Config,
        log_dir: Path,
        manifest: Manifest,
        say: Callable[[str], object] = print,
        nodes: Nodes | None = None,
        ends: Iterable[int] = (),
    ) -> None:
        """`ends`: tokens that end a response, besides those that the model's files name."""
        self.config, self.say = config, say
        self._ends = tuple(ends)
        self.on_gpu = has_gpus()  # whether the engines have GPUs
        if config.rollout.placement == "ray":
            from megarl.rollout.engines.ray import RayNodes

            nodes = cluster = RayNodes(config, say)
            self.on_gpu = cluster.on_gpu
        if not nodes:
            check_node_count(config, 1)
        self._nodes = nodes
        self.other_nodes = nodes.others if nodes else []  # whose hosts also start reward and environment workers
        self._places: list[Place] = nodes.places if nodes else [Here(config)]
        self.members = [Member(i, log_dir / f"rollout_{i}.log") for i in range(config.rollout.engines)]
        self.version: int | None = None  # of the weights served; None: none yet, or the last ones were refused
        self.restarts = 0
        self._manifest = manifest
        queued = uses_queue(config, self.on_gpu)
        self._queue = RequestQueue(self.members, config.rollout.max_sequences if queued else None)
        self._is_reproducible = not queued and not config.schedule.max_staleness
        self._numbers = itertools.count()
        self._stale_again: Future[None] = Future()  # done when a restarted engine waits for weights
        self._lives: list[asyncio.Task[None]] = []
        self._broken: BaseException | None = None  # an unexpected error that ended one of `_lives`
        self._awake = asyncio.Event()  # cleared while engines sleep: none is restarted, for want of a GPU
        self._awake.set()
        self._refuses_requests = False
        # vLLM measures a GPU's free memory when it starts: two engines that share one must not start together.
        share_gpus = len(start_waves(config, len(self._places))) > 1
        self._restart: list[AbstractAsyncContextManager[Any]] = [
            asyncio.Lock() if share_gpus else nullcontext() for _ in self._places
        ]

    # Requests.

    async def generate(
        self,
        requests: list[Request],
        sampling: Sampling,
        group: int = 1,
        on_response: OnResponse = lambda place, response: None,
        on: int | None = None,
        first: int = 0,
        affinity: Affinity | None = None,
    ) -> list[Response]:
        """Return one response per request, in order. `on_response` gets each with its place as it arrives.

        Every `group` requests share a prompt and go to one engine, which processes the prompt once. Under round robin,
        which engine depends only on the group's place, counted from `first`, and on which engines serve. `on` names an
        engine, and `affinity` that of earlier requests; it is used as long as it serves. If no engine serves, the
        requests wait for the next weights.
        """
        if self._refuses_requests:
            raise RolloutError("the engines sleep: wake them first")
        loop, works = asyncio.get_running_loop(), []
        for place, request in enumerate(requests):
            work = Work(next(self._numbers), request, sampling, loop.create_future())
            work.response.add_done_callback(_telling(on_response, place))
            works.append(work)
        groups = [works[i : i + group] for i in range(0, len(works), group)]
        self._hand_out(groups, first, affinity if on is None else Affinity(on))
        try:
            return await asyncio.gather(*(work.response for work in works))
        finally:
            self._give_up([work for work in works if not work.response.done() or work.response.cancelled()])

    def take_metrics(self) -> Metrics:
        """Return engines/* of the time since the last call."""
        usages = [member.usage for member in self.members]
        for member in self.members:
            member.usage = member.usage.continued()
        return usage_metrics(usages)

    def _hand_out(self, groups: list[list[Work]], first: int = 0, affinity: Affinity | None = None) -> None:
        """Queue groups for the engines. Raises RolloutError if all are dead, and any error in `_broken`."""
        if self._broken:
            raise self._broken
        if (groups or self._queue) and self._all_dead:
            raise self._why_all_dead()
        self._queue.put(groups, first, affinity)
        self._dispatch()

    def _dispatch(self) -> None:
        """Send the engines what they can take from the queue."""
        if not self._queue:
            return
        for member, works in self._queue.take().items():
            assert member.engine
            if not member.owes:
                member.heard = time.monotonic()
            member.work |= {work.number: work for work in works}
            # Between an episode's turns an engine may be idle: its prefix cache is kept until another step begins.
            due, plays = works[0].request.due, bool(self.config.environment.name)
            fresh, member.last_due = self._is_reproducible and not (plays and due == member.last_due), due
            for sampling, alike in itertools.groupby(works, key=lambda work: work.sampling):
                member.engine.send(Submit([(work.number, work.request) for work in alike], sampling, fresh))

    def _give_up(self, works: list[Work]) -> None:
        if not (numbers := {work.number for work in works}):
            return
        self._queue.remove(numbers)
        for member in self.members:
            if member.engine and (given := numbers & member.work.keys()):
                for number in given:
                    del member.work[number]
                member.engine.send(Abort(sorted(given)))
        self._dispatch()

    # Weights.

    async def _tell_all(self, receivers: Receivers, command: Any) -> dict[Member, Done]:
        """Have engines carry out a command, or the one that a function makes for each; return their replies."""
        asked = list(receivers.items())
        asking = (
            self._ask(member, engine, command(member) if callable(command) else command) for member, engine in asked
        )
        replies = dict(zip(receivers, await asyncio.gather(*asking, return_exceptions=True), strict=True))
        for member, reply in replies.items():
            if isinstance(reply, EngineDied):
                receivers.pop(member, None)
        for reply in replies.values():
            if isinstance(reply, BaseException) and not isinstance(reply, EngineDied):
                self._outdate(receivers)
                raise reply
        return {member: reply for member, reply in replies.items() if isinstance(reply, Done)}

    async def _ask(self, member: Member, engine: Engine, command: Any) -> Done:
        """Have an engine carry out a command. Raises EngineDied, or the error in KINDS that the engine reports."""
        if self._broken:
            raise self._broken
        if member.engine is not engine:
            raise EngineDied
        member.reply, member.heard = asyncio.get_running_loop().create_future(), time.monotonic()
        engine.send(command)
        done = await member.reply
        if done.error:
            raise next(kind for kind in KINDS if done.error.startswith(kind.__name__))(member.of(done.error))
        return done

    def _outdate(self, receivers: Receivers) -> None:
        """Send these engines no requests before their next weight sync."""
        for member, engine in receivers.items():
            if member.engine is engine:
                member.state = State.STALE

    async def _sleep(self, briefly: bool = False) -> None:
        """Put the engines to sleep. An engine that is being restarted needs the GPU that the learner is about to take.
        Its restart is put off to the next rollout; if that is too short as well, the learner waits for it."""
        self._awake.clear()
        self._refuses_requests = not briefly
        while starting := [member for member in self.members if member.begins]:
            for member in starting:
                if self.on_gpu and member.engine and member.lives > 1 and not member.postponed:
                    self.say(f"rollout engine {member.index} is still starting; it restarts with the next rollout")
                    member.postponed, member.deaths = True, member.deaths - 1
                    member.engine.kill()
            await asyncio.sleep(POLL_SECONDS)
        self._outdate(self._receivers())
        await self._tell_all(self._receivers(), Sleep())

    async def _wake(self) -> None:
        await self._tell_all(self._receivers(), Wake())
        self._awake.set()
        self._refuses_requests = False

    def _receivers(self, *states: State) -> Receivers:
        """Return the engines in these states; without any, all that live."""
        states = states or (State.STALE, State.HEALTHY, State.SUSPECT)
        return {m: m.engine for m in self.members if m.state in states and m.engine}

    async def _serve(self, receivers: Receivers) -> None:
        """Let these engines serve the current weights; send them the requests that waited."""
        for member, engine in receivers.items():
            if member.engine is engine:
                member.state = State.HEALTHY if member.state is State.STALE else member.state
        self._hand_out([])

    # Lives of engines.

    async def _start_all(self) -> None:
        """Start all engines. Raises RolloutError if one doesn't start; later, an engine that dies is restarted."""
        if self._nodes:
            try:
                await self._nodes.meet()
            except EngineDied as error:
                raise RolloutError(str(error)) from None
        for wave in start_waves(self.config, len(self._places)):
            await _all(self._first(self.members[i]) for i in wave)
        self._lives = [asyncio.create_task(self._live(member)) for member in self.members]
        self._lives.append(asyncio.create_task(self._watch()))
        for life in self._lives:
            life.add_done_callback(self._fail)

    async def _first(self, member: Member) -> None:
        """Start an engine, in two attempts: vLLM picks ports before it binds them, and kernel builds can collide."""
        for is_last in (False, True):
            try:
                return await self._begin(member)
            except EngineDied as died:
                if is_last or str(died).startswith(LASTING):
                    raise RolloutError(member.of(died)) from None
                self.say(f"{member.of(died)}; trying once more")

    async def _begin(self, member: Member) -> None:
        """Start a process and load the model in it. Raises EngineDied."""
        member.lives, member.state, member.begins = member.lives + 1, State.STARTING, True
        place = self._places[member.index % len(self._places)]
        try:
            engine = member.engine = await place.start(member.index, member.lives, member.log_path)
            engine.send(Start(self._options(member), self._ends, self._manifest))
            reply = await asyncio.wait_for(engine.receive(), START_SECONDS)
            assert isinstance(reply, Done), f"{reply} before the engine has started"
        except (EngineDied, TimeoutError) as died:
            if member.engine:
                member.engine.kill()
            member.engine = None
            raise EngineDied(str(died) or f"not ready within {START_SECONDS} s") from None
        finally:
            member.begins = False
        member.state, member.postponed = State.STALE, False

    def _options(self, member: Member) -> dict[str, Any]:
        """Return the arguments of vllm.LLM for an engine's next process."""
        options = engine_options(self.config, self.on_gpu)
        beside_learner = self.config.rollout.placement == "colocated" and not self.config.engines_sleep
        if self.on_gpu and beside_learner and member.usage.cache_bytes:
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
            except EngineDied as died:
                cause = str(died)
            self._bury(member, cause)
            while member.engine is None:
                member.deaths += 1
                if member.deaths > RESTARTS:
                    self._end(member, cause)
                    return
                await asyncio.sleep(BACK_OFF_SECONDS * 2 ** (member.deaths - 1))
                try:
                    async with self._restart[member.index % len(self._places)]:
                        await self._awake.wait()
                        await self._begin(member)
                except EngineDied as died:
                    cause = str(died)
            self.restarts += 1
            if not self._stale_again.done():
                self._stale_again.set_result(None)

    def _hear(self, member: Member, message: Any) -> None:
        member.heard = time.monotonic()
        get_on()
        if member.state is State.SUSPECT:
            member.state = State.HEALTHY
        match message:
            case Done():
                assert member.reply, "an answer to no question"
                member.reply.set_result(message)
                member.reply = None
            case Finished(responses, busy, usage):
                member.busy, member.deaths = member.busy_before + busy, 0
                member.usage.add(usage)
                for number, response in responses:
                    if (work := member.work.pop(number, None)) and not work.response.done():
                        work.response.set_result(response)
            case Refused(number, reason):
                if (work := member.work.pop(number, None)) and not work.response.done():
                    work.response.set_exception(RolloutError(member.of(reason)))
            case Progress(tokens, busy, usage):
                member.tokens, member.busy = tokens, member.busy_before + busy
                member.usage.add(usage)
        self._dispatch()

    def _bury(self, member: Member, cause: str) -> None:
        """Clean up after a dead engine: its unfinished requests go to the others, or wait."""
        assert member.engine
        member.engine.kill()
        member.engine, member.state, member.busy_before = None, State.STARTING, member.busy
        member.usage.is_full = False
        owed, member.work = list(member.work.values()), {}
        member.last_words = member.of(cause)
        if member.reply:
            member.reply.set_exception(EngineDied(cause))
            member.reply = None
        again = f"; its {len(owed)} unfinished responses are generated again" if owed else ""
        self.say(f"{member.last_words}{again}; starting another")
        self._hand_out(_groups(owed))

    def _end(self, member: Member, cause: str) -> None:
        """Give an engine up. If none is left, requests that wait for one fail."""
        member.state = State.DEAD
        member.last_words = member.of(cause)
        self.say(f"rollout engine {member.index} died {member.deaths} times without finishing a response: given up")
        if self._all_dead:
            for work in self._queue.works:
                if not work.response.done():
                    work.response.set_exception(self._why_all_dead())

    @property
    def _all_dead(self) -> bool:
        return all(member.state is State.DEAD for member in self.members)

    def _why_all_dead(self) -> RolloutError:
        return RolloutError(f"every engine is dead: {'; '.join(member.last_words for member in self.members)}")

    def _fail(self, life: asyncio.Task[None]) -> None:
        """Raise an unexpected error wherever a response or reply is awaited, because none would come any more."""
        if not life.cancelled() and (error := life.exception()):
            self._broken = error
            works = [work for member in self.members for work in member.work.values()]
            owed: list[asyncio.Future[Any]] = [
                *(work.response for work in [*works, *self._queue.works]),
                *(m.reply for m in self.members if m.reply),
            ]
            for future in owed:
                if not future.done():
                    future.set_exception(error)

    def _kill_all(self) -> None:
        for member in self.members:
            if member.engine:
                member.engine.kill()
        if self._nodes:
            self._nodes.close()

    async def _watch(self) -> None:
        """Kill engines that have unfinished work and send nothing."""
        while True:
            limit, slept = self.config.rollout.stall_seconds, time.monotonic()
            await asyncio.sleep(tick := min(limit / 10, 1.0))
            paused = time.monotonic() - slept - tick  # how long this process stood still, and most likely the engines
            updating = any(member.reply for member in self.members)
            for member in self.members:
                member.heard += paused if paused > tick else 0.0
                if updating and not member.reply:  # it waits for engines that still finish their responses
                    member.heard = time.monotonic()
                silent = time.monotonic() - member.heard
                if member.engine is None or member.state is State.STARTING or not member.owes or silent < limit / 2:
                    continue
                if silent < limit:
                    if member.state is State.HEALTHY:
                        member.state = State.SUSPECT
                        self.say(
                            f"waiting {silent:.0f} s for rollout engine {member.index}: {len(member.work)} responses "
                            f"unfinished, {member.tokens} tokens when it last spoke (log: {member.log_path})"
                        )
                else:
                    self.say(f"rollout engine {member.index} has been silent for {silent:.0f} s and is killed")
                    member.engine.kill()


def _groups(works: list[Work]) -> list[list[Work]]:
    """Group neighbouring requests with the same prompt."""
    return [list(alike) for _, alike in itertools.groupby(works, key=lambda work: work.request.prompt_ids)]


def _telling(on_response: OnResponse, place: int) -> Callable[[asyncio.Future[Response]], None]:
    def tell(future: asyncio.Future[Response]) -> None:
        if not future.cancelled() and not future.exception():
            on_response(place, future.result())

    return tell


async def _all(tasks: Iterable[Awaitable[None]]) -> None:
    """Wait for every task to end; then raise the first error, if any."""
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
