"""Which engine generates which requests, by round robin or from a queue, and the retry of a dead engine's requests."""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from megarl.config import Config
from megarl.rollout.engines.messages import Request, Response, Sampling
from megarl.rollout.engines.replica import EngineReplica, PendingRequest, RolloutError, State

OnResponse = Callable[[int, Response], object]  # called with the place of a request in the list, and its response


@dataclass
class Affinity:
    """The engine that has a prefix in its cache. Requests that share this object go there, as long as it serves."""

    engine: int | None = None  # None: the first of these requests decides


@dataclass(order=True)
class RequestGroup:
    """Requests that share a prompt and go to one engine. Groups start in the order of their steps, then of arrival."""

    order: tuple[int, int]
    requests: list[PendingRequest] = field(compare=False)
    place: int = field(compare=False)  # among the groups that were requested together
    affinity: Affinity = field(compare=False)


def uses_queue(config: Config, on_gpu: bool) -> bool:
    """Whether engines take groups as they have room. That makes batches, and so rounding, depend on timing; `auto`
    therefore keeps round robin where runs are bitwise reproducible, which is on-policy on CPUs."""
    if config.rollout.load_balancing != "auto":
        return config.rollout.load_balancing == "queue"
    return config.rollout.engines > 1 and (on_gpu or config.schedule.max_staleness > 0)


class RequestRouter:
    """Holds the requests that no engine has yet. Runs on the pool's event loop."""

    def __init__(self, config: Config, replicas: Sequence[EngineReplica], on_gpu: bool) -> None:
        self.slots = config.rollout.max_sequences if uses_queue(config, on_gpu) else None  # None: round robin
        self.refuses = False  # while the engines sleep
        self.error: BaseException | None = None  # an unexpected one, after which nothing is answered
        self._replicas, self._numbers = replicas, itertools.count()
        self._is_reproducible = not self.slots and not config.schedule.max_staleness
        self._is_multi_turn = config.has_episodes
        self._last_due: dict[int, int] = {}  # engine -> `due` of its last requests
        self._queue: list[RequestGroup] = []  # a heap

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
            if numbers := {one.number for one in pending if not one.response.done() or one.response.cancelled()}:
                self._abort(numbers)

    def retry(self, unfinished: list[PendingRequest]) -> None:
        """Queue a dead engine's requests again, with the same seeds: for the other engines, or for its replacement."""
        self.enqueue([list(alike) for _, alike in itertools.groupby(unfinished, lambda one: one.request.prompt_ids)])

    def enqueue(self, groups: list[list[PendingRequest]], first: int = 0, affinity: Affinity | None = None) -> None:
        """Dispatch these groups and those that wait. Raises RolloutError if all engines are dead."""
        if error := self.error or ((groups or self._queue) and self.all_dead()):
            raise error
        self.dispatch(
            [
                RequestGroup((group[0].request.due, group[0].number), group, place, affinity or Affinity())
                for place, group in enumerate(groups, first)
            ]
        )

    def dispatch(self, new: Sequence[RequestGroup] = ()) -> None:
        """Send the engines what they can take. A new group whose affinity serves doesn't wait for room."""
        if not (new or self._queue):
            return
        serving = [replica.index for replica in self._replicas if replica.state is State.HEALTHY]
        serving = serving or [replica.index for replica in self._replicas if replica.state is State.SUSPECT]
        assigned: dict[int, list[PendingRequest]] = {index: [] for index in serving}
        for group in new:
            if group.affinity.engine in assigned:
                assigned[group.affinity.engine] += group.requests
            else:
                heapq.heappush(self._queue, group)
        while serving and self._queue and (index := self._choose(self._queue[0], assigned)) is not None:
            group = heapq.heappop(self._queue)
            group.affinity.engine = index
            assigned[index] += group.requests
        for index, requests in assigned.items():
            if requests:
                # Between an episode's turns an engine may be idle: its prefix cache is kept until another step begins.
                continues = self._is_multi_turn and requests[0].request.due == self._last_due.get(index)
                self._last_due[index] = requests[0].request.due
                self._replicas[index].submit(requests, fresh=self._is_reproducible and not continues)

    def all_dead(self) -> RolloutError | None:
        if any(replica.state is not State.DEAD for replica in self._replicas):
            return None
        return RolloutError(f"every engine is dead: {'; '.join(replica.last_error for replica in self._replicas)}")

    def fail(self, error: BaseException) -> None:
        """Raise the error wherever a response is awaited."""
        in_flight = [one for replica in self._replicas for one in replica.in_flight.values()]
        for one in (*in_flight, *(one for group in self._queue for one in group.requests)):
            one.fail(error)

    def _choose(self, group: RequestGroup, assigned: dict[int, list[PendingRequest]]) -> int | None:
        """Return the engine for a group, among those in `assigned`; None if it has to wait."""
        serving = [self._replicas[index] for index in assigned]
        if group.affinity.engine in assigned:
            return group.affinity.engine
        if self.slots is None:
            return serving[group.place % len(serving)].index
        load = {one.index: len(one.in_flight) + len(assigned[one.index]) for one in serving}
        free = [
            one.index for one in serving if load[one.index] < self.slots and not (one.in_flight and one.usage.is_full)
        ]
        if free and group.place < len(serving):  # the log-prob check scores the first groups to cover every engine
            return serving[group.place].index
        return min(free, key=load.__getitem__, default=None)

    def _abort(self, numbers: set[int]) -> None:
        for group in self._queue:
            group.requests = [one for one in group.requests if one.number not in numbers]
        self._queue = sorted(group for group in self._queue if group.requests)
        for replica in self._replicas:
            replica.abort(numbers)
        self.dispatch()
