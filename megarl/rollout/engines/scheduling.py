"""Which engine generates which requests: round robin, or a queue that engines take from as they have room."""

from __future__ import annotations

import heapq
from collections.abc import Sequence, Set
from dataclasses import dataclass, field

from megarl.config import Config
from megarl.rollout.engines.member import Member, State, Work


@dataclass
class Affinity:
    """The engine that has a prefix in its cache. Requests that share this object go there, as long as it serves."""

    engine: int | None = None  # None: the first of these requests decides


@dataclass(order=True)
class Group:
    """Requests that share a prompt and go to one engine. Groups start in the order of their steps, then of arrival."""

    order: tuple[int, int]
    works: list[Work] = field(compare=False)
    place: int = field(compare=False)  # among the groups that were requested together
    affinity: Affinity = field(compare=False)


def uses_queue(config: Config, on_gpu: bool) -> bool:
    """Whether engines take groups as they have room. That makes batches, and so rounding, depend on timing; `auto`
    therefore keeps round robin where runs are bitwise reproducible, which is on-policy on CPUs."""
    if config.rollout.load_balancing != "auto":
        return config.rollout.load_balancing == "queue"
    return config.rollout.engines > 1 and (on_gpu or config.schedule.max_staleness > 0)


class RequestQueue:
    """The groups that no engine has yet."""

    def __init__(self, members: Sequence[Member], slots: int | None) -> None:
        """`slots`: requests with which an engine is full; None: round robin, whatever the load."""
        self._members, self._slots = members, slots
        self._heap: list[Group] = []
        self._bound: list[Group] = []  # have an engine already, and wait for its room there

    def __bool__(self) -> bool:
        return bool(self._heap or self._bound)

    @property
    def works(self) -> list[Work]:
        return [work for group in (*self._bound, *self._heap) for work in group.works]

    def put(self, groups: list[list[Work]], first: int = 0, affinity: Affinity | None = None) -> None:
        """Add groups, whose places are counted from `first`."""
        for place, works in enumerate(groups, first):
            group = Group((works[0].request.due, works[0].number), works, place, affinity or Affinity())
            if group.affinity.engine is None:
                heapq.heappush(self._heap, group)
            else:
                self._bound.append(group)

    def remove(self, numbers: Set[int]) -> None:
        for groups in (self._heap, self._bound):
            for group in groups:
                group.works = [work for work in group.works if work.number not in numbers]
            groups[:] = [group for group in groups if group.works]
        heapq.heapify(self._heap)

    def take(self) -> dict[Member, list[Work]]:
        """Remove and return what each engine gets now."""
        serving = [member for member in self._members if member.state is State.HEALTHY]
        serving = serving or [member for member in self._members if member.state is State.SUSPECT]
        shares: dict[Member, list[Work]] = {member: [] for member in serving}
        by_index = {member.index: member for member in serving}

        def home(group: Group) -> Member | None:
            return None if group.affinity.engine is None else by_index.get(group.affinity.engine)

        bound, self._bound = self._bound, []
        for group in bound:
            if member := home(group):
                shares[member] += group.works
            else:
                heapq.heappush(self._heap, group)
        while serving and self._heap and (member := home(self._heap[0]) or self._choose(self._heap[0], shares)):
            group = heapq.heappop(self._heap)
            group.affinity.engine = member.index
            shares[member] += group.works
        return {member: works for member, works in shares.items() if works}

    def _choose(self, group: Group, shares: dict[Member, list[Work]]) -> Member | None:
        """Return the engine for a group, among those in `shares`; None if it has to wait."""
        serving = list(shares)
        if self._slots is None:
            return serving[group.place % len(serving)]
        load = {member: len(member.work) + len(works) for member, works in shares.items()}
        free = [member for member in serving if load[member] < self._slots and not member.is_out_of_cache]
        if free and group.place < len(serving):  # the log-prob check scores the first groups to cover every engine
            return serving[group.place]
        return min(free, key=load.__getitem__, default=None)
