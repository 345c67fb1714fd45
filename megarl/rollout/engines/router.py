"""Which engine generates which requests, by round robin or from a queue, and the retry of a dead engine's requests."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from typing import Any

from megarl.config import Config
from megarl.rollout.engines.admission import Affinity as Affinity
from megarl.rollout.engines.messages import Request, Response, Sampling
from megarl.rollout.engines.replica import EngineReplica, PendingRequest, RolloutError, State
from megarl.rollout.engines.request_queue import Assigned, RequestQueue

OnResponse = Callable[[int, Response], object]  # called with the place of a request in the list, and its response


def uses_queue(config: Config, on_gpu: bool) -> bool:
    """Whether engines take requests as they have room. That makes batches, and so rounding, depend on timing; `auto`
    therefore keeps round robin where runs are bitwise reproducible, which is on-policy and single-turn on CPUs."""
    rollout = config.rollout
    if rollout.load_balancing == "round_robin":
        return False
    is_wanted = rollout.load_balancing == "queue" or on_gpu or config.schedule.max_staleness > 0
    return config.has_episodes or (rollout.engines > 1 and is_wanted)


def depends_on_timing(config: Config, on_gpu: bool) -> bool:
    """Whether timing decides the engines' batches anyway, so that barriers within a step would gain nothing."""
    return uses_queue(config, on_gpu) or not config.is_reproducible


class RoundRobin:
    """Assigns every group at once: by its place if that is to be reproducible, or else in the order of arrival."""

    def __init__(self, by_place: bool) -> None:
        self._turns = None if by_place else itertools.count()
        self._groups: list[tuple[list[PendingRequest], int, Affinity]] = []

    def __bool__(self) -> bool:
        return bool(self._groups)

    def awaited(self) -> Iterator[asyncio.Future[Any]]:
        return (one.response for group, _, _ in self._groups for one in group if not one.response.done())

    def add(self, group: list[PendingRequest], place: int, affinity: Affinity | None) -> None:
        self._groups.append((group, place, affinity or Affinity()))

    def episode(self, request: Request, sampling: Sampling, siblings: Affinity) -> nullcontext[Affinity]:
        return nullcontext(siblings)

    def assign(self, assigned: Assigned) -> None:
        serving = list(assigned)
        for group, place, affinity in sorted(self._groups, key=lambda one: (one[0][0].request.due, one[0][0].number)):
            if affinity.engine not in assigned:
                affinity.engine = serving[(next(self._turns) if self._turns else place) % len(serving)]
            assigned[affinity.engine] += [one for one in group if not one.response.done()]
        self._groups = []


class RequestRouter:
    """Sends requests to the engines that its `policy` assigns them to. Runs on the pool's event loop."""

    def __init__(self, config: Config, replicas: Sequence[EngineReplica], on_gpu: bool) -> None:
        queues = uses_queue(config, on_gpu)
        self.policy: RequestQueue | RoundRobin = RoundRobin(by_place=config.is_reproducible)
        if queues:
            self.policy = RequestQueue(replicas, config.rollout.max_sequences, self.dispatch)
        self.refuses = False  # while the engines sleep
        self.error: BaseException | None = None  # an unexpected one, after which nothing is answered
        self._replicas, self._numbers = replicas, itertools.count()
        self._is_reproducible = not depends_on_timing(config, on_gpu)
        self._will_send = False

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

        Every `group` requests share a prompt. Under round robin they go to one engine, which in a reproducible run
        depends only on the group's place, counted from `first`, and on which engines serve. `on` names an engine, and
        `affinity` that of earlier requests; it is used as long as it serves. If no engine serves, the requests wait for
        the next weights.
        """
        if self.refuses:
            raise RolloutError("the engines sleep: wake them first")

        def arrive(place: int, future: asyncio.Future[Response]) -> None:
            if not future.cancelled() and not future.exception():
                on_response(place, future.result())

        loop = asyncio.get_running_loop()
        pending = [PendingRequest(next(self._numbers), one, sampling, loop.create_future()) for one in requests]
        for place, one in enumerate(pending):
            one.response.add_done_callback(partial(arrive, place))
        groups = [pending[i : i + group] for i in range(0, len(pending), group)]
        self.enqueue(groups, first, affinity if on is None else Affinity(on))
        try:
            return await asyncio.gather(*(one.response for one in pending))
        finally:
            if numbers := {one.number for one in pending if one.response.cancel() or one.response.cancelled()}:
                for replica in self._replicas:
                    replica.abort(numbers)
                self.dispatch()

    def admit(self, request: Request, sampling: Sampling, siblings: Affinity) -> AbstractAsyncContextManager[Affinity]:
        """Return the context in which an episode is played. It waits until an engine has room, and gives the
        `affinity` of the episode's turns. The episodes of a prompt share `siblings`."""
        if self.refuses:
            raise RolloutError("the engines sleep: wake them first")
        if error := self.error or self.all_dead():
            raise error
        return self.policy.episode(request, sampling, siblings)

    def retry(self, unfinished: list[PendingRequest]) -> None:
        """Queue a dead engine's requests again, with the same seeds: for the other engines, or for its replacement."""
        self.enqueue([list(alike) for _, alike in itertools.groupby(unfinished, lambda one: one.request.prompt_ids)])

    def enqueue(self, groups: list[list[PendingRequest]], first: int = 0, affinity: Affinity | None = None) -> None:
        """Dispatch these groups and those that wait. Raises RolloutError if all engines are dead."""
        if error := self.error or ((groups or self.policy) and self.all_dead()):
            raise error
        for place, group in enumerate(groups, first):
            self.policy.add(group, place, affinity)
        self.dispatch()

    def dispatch(self) -> None:
        """Send the engines what they can take. The queue first sees all that this turn of the event loop brings."""
        if self.policy and isinstance(self.policy, RoundRobin):
            self._send()
        elif self.policy and not self._will_send:
            self._will_send = True
            asyncio.get_running_loop().call_soon(self._send)

    def all_dead(self) -> RolloutError | None:
        if any(replica.state is not State.DEAD for replica in self._replicas):
            return None
        return RolloutError(f"every engine is dead: {'; '.join(replica.last_error for replica in self._replicas)}")

    def fail(self, error: BaseException) -> None:
        """Raise the error wherever a response is awaited."""
        for replica in self._replicas:
            for one in replica.in_flight.values():
                one.fail(error)
        for future in self.policy.awaited():
            future.set_exception(error)

    def _send(self) -> None:
        self._will_send = False
        serving = [replica.index for replica in self._replicas if replica.state is State.HEALTHY]
        serving = serving or [replica.index for replica in self._replicas if replica.state is State.SUSPECT]
        assigned: Assigned = {index: [] for index in serving}
        try:
            if serving:
                self.policy.assign(assigned)
            for index, requests in assigned.items():
                if requests:
                    self._replicas[index].submit(requests, fresh=self._is_reproducible)
        except Exception as error:  # the event loop would only log it, and the run would hang
            self.error = error
            self.fail(error)
            for one in itertools.chain(*assigned.values()):
                one.fail(error)
