"""All engines of a run on one event loop: distributes requests and commands, and takes in the answers."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from megarl.config import Config
from megarl.models.weights import Manifest
from megarl.rollout.engines.engine import Engine, check_node_count, has_gpus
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
    Submit,
    Wake,
)
from megarl.rollout.engines.scheduling import Affinity, RequestQueue, uses_queue
from megarl.rollout.engines.supervisor import RolloutError, Supervisor
from megarl.rollout.engines.usage import usage_metrics
from megarl.types import Metrics
from megarl.workers.failures import WorkerDied

OnResponse = Callable[[int, Response], object]  # called with the place of a request in the list, and its response
Receivers = dict[Member, Engine]  # of a command: member -> its process at that time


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
        self.on_gpu = has_gpus()  # whether the engines have GPUs
        if config.rollout.placement == "ray":
            from megarl.rollout.engines.ray import RayNodes

            nodes = cluster = RayNodes(config, say)
            self.on_gpu = cluster.on_gpu
        if not nodes:
            check_node_count(config, 1)
        self._nodes = nodes
        self.other_nodes = nodes.others if nodes else []  # whose hosts also start reward and environment workers
        self.members = [Member(i, log_dir / f"rollout_{i}.log") for i in range(config.rollout.engines)]
        self.version: int | None = None  # of the weights served; None: none yet, or the last ones were refused
        self.restarts = 0
        self._manifest = manifest
        queued = uses_queue(config, self.on_gpu)
        self._queue = RequestQueue(self.members, config.rollout.max_sequences if queued else None)
        self._is_reproducible = not queued and not config.schedule.max_staleness
        self._numbers = itertools.count()
        self._stale_again: Future[None] = Future()  # done when a restarted engine waits for weights
        self._broken: BaseException | None = None  # an unexpected error of the supervisor
        self._refuses_requests = False
        self._supervisor = Supervisor(self, nodes, tuple(ends), manifest)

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

    # Commands.

    async def _tell_all(self, receivers: Receivers, command: Any) -> dict[Member, Done]:
        """Have engines carry out a command, or the one that a function makes for each; return their replies."""
        asked = list(receivers.items())
        asking = (
            self._ask(member, engine, command(member) if callable(command) else command) for member, engine in asked
        )
        replies = dict(zip(receivers, await asyncio.gather(*asking, return_exceptions=True), strict=True))
        for member, reply in replies.items():
            if isinstance(reply, WorkerDied):
                receivers.pop(member, None)
        for reply in replies.values():
            if isinstance(reply, BaseException) and not isinstance(reply, WorkerDied):
                self._outdate(receivers)
                raise reply
        return {member: reply for member, reply in replies.items() if isinstance(reply, Done)}

    async def _ask(self, member: Member, engine: Engine, command: Any) -> Done:
        """Have an engine carry out a command. Raises WorkerDied, or the WeightTransferError that the engine reports."""
        if self._broken:
            raise self._broken
        if member.engine is not engine:
            raise WorkerDied
        member.reply, member.heard = asyncio.get_running_loop().create_future(), time.monotonic()
        engine.send(command)
        done = await member.reply
        if done.error:
            raise type(done.error)(member.of(done.error))
        return done

    def _outdate(self, receivers: Receivers) -> None:
        """Send these engines no requests before their next weight sync."""
        for member, engine in receivers.items():
            if member.engine is engine:
                member.state = State.STALE

    async def _sleep(self, briefly: bool = False) -> None:
        """Put the engines to sleep. None is restarted meanwhile, for want of a GPU."""
        self._refuses_requests = not briefly
        await self._supervisor.pause_restarts()
        self._outdate(self._receivers())
        await self._tell_all(self._receivers(), Sleep())

    async def _wake(self) -> None:
        await self._tell_all(self._receivers(), Wake())
        self._supervisor.resume_restarts()
        self._refuses_requests = False

    def _receivers(self, *states: State) -> Receivers:
        """Return the engines in these states; without any, all that live."""
        states = states or (State.STALE, State.HEALTHY, State.SUSPECT)
        return {m: engine for m in self.members if m.state in states and (engine := m.engine)}

    async def _serve(self, receivers: Receivers) -> None:
        """Let these engines serve the current weights; send them the requests that waited."""
        for member, engine in receivers.items():
            if member.engine is engine:
                member.state = State.HEALTHY if member.state is State.STALE else member.state
        self._hand_out([])

    # What the supervisor reports.

    def on_message(self, member: Member, message: Any) -> None:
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

    def on_death(self, member: Member) -> None:
        """Its unfinished requests go to the other engines, or wait."""
        member.busy_before, member.usage.is_full = member.busy, False
        owed, member.work = list(member.work.values()), {}
        if member.reply:
            member.reply.set_exception(WorkerDied(member.last_words))
            member.reply = None
        again = f"; its {len(owed)} unfinished responses are generated again" if owed else ""
        self.say(f"{member.last_words}{again}; starting another")
        self._hand_out(_groups(owed))

    def on_restart(self) -> None:
        self.restarts += 1
        if not self._stale_again.done():
            self._stale_again.set_result(None)

    def on_give_up(self) -> None:
        """If no engine is left, requests that wait for one fail."""
        if self._all_dead:
            for work in self._queue.works:
                if not work.response.done():
                    work.response.set_exception(self._why_all_dead())

    def on_error(self, error: BaseException) -> None:
        """Raise it wherever a response or reply is awaited, because none would come any more."""
        self._broken = self._broken or error
        works = [work for member in self.members for work in member.work.values()]
        owed: list[asyncio.Future[Any]] = [
            *(work.response for work in [*works, *self._queue.works]),
            *(m.reply for m in self.members if m.reply),
        ]
        for future in owed:
            if not future.done():
                future.set_exception(error)

    @property
    def _all_dead(self) -> bool:
        return all(member.state is State.DEAD for member in self.members)

    def _why_all_dead(self) -> RolloutError:
        return RolloutError(f"every engine is dead: {'; '.join(member.last_words for member in self.members)}")


def _groups(works: list[Work]) -> list[list[Work]]:
    """Group neighbouring requests with the same prompt."""
    return [list(alike) for _, alike in itertools.groupby(works, key=lambda work: work.request.prompt_ids)]


def _telling(on_response: OnResponse, place: int) -> Callable[[asyncio.Future[Response]], None]:
    def tell(future: asyncio.Future[Response]) -> None:
        if not future.cancelled() and not future.exception():
            on_response(place, future.result())

    return tell
