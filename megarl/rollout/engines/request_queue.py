"""The requests and episodes that wait for room on an engine: in which order they start, and where."""

import asyncio
import heapq
import itertools
import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from megarl.rollout.engines.admission import (
    CHUNK,
    HOLD_SECONDS,
    Affinity,
    CacheLedger,
    EpisodePace,
    EpisodeReservation,
    Reservation,
    RunningMean,
    prefix_of,
    typical_tokens,
)
from megarl.rollout.engines.messages import Request, Response, Sampling
from megarl.rollout.engines.replica import EngineReplica, PendingRequest

SPREAD_RATIO = 12  # a group is spread over engines if responses are so many times as long as its prompt
FIRST_EPISODE_TOKENS = 2048  # a guess with which a GPU's cache admits enough episodes for full batches
PAUSE_SECONDS = 240.0  # the longest that a turn is held back: an agent may have a deadline
SETUP_SECONDS = 0.5  # for which room is held before an episode's first turn, at least
Assigned = dict[int, list[PendingRequest]]  # serving engine -> the requests that it is about to get


@dataclass(order=True)
class Entry:
    """Requests that go to one engine together, each with its reservation; or the start of an episode."""

    order: tuple[int, ...]  # the step that waits for it, and its arrival
    requests: list[PendingRequest] = field(compare=False)
    reservations: Sequence[Reservation] = field(compare=False)
    affinity: Affinity = field(compare=False, default_factory=Affinity)
    admitted: asyncio.Future[None] | None = field(compare=False, default=None)  # of an episode's start
    length: RunningMean | None = field(compare=False, default=None)  # of its kind; None for a turn
    is_overdue: bool = field(compare=False, default=False)

    def estimate(self) -> None:
        """Size the reservations by what is known now. They must be on no engine."""
        if self.length:
            for one in self.reservations:
                one.typical = typical_tokens(self.length)
                one.tokens = 0 if self.admitted else one.typical

    @property
    def awaited(self) -> list[asyncio.Future[Any]]:
        futures = [self.admitted] if self.admitted else [one.response for one in self.requests]
        return [future for future in futures if not future.done()]


class RequestQueue:
    """Engines take responses and episodes as their slots and KV caches have room.

    An episode stays on its engine, which the log-prob check holds responsible for it. When episodes outgrow a cache,
    the shortest pause. `wake` is called whenever `assign` may have something new to do.
    """

    def __init__(self, replicas: Sequence[EngineReplica], slots: int, wake: Callable[[], None]) -> None:
        self._replicas, self._slots, self._wake = replicas, slots, wake
        self.ledgers = [CacheLedger() for _ in replicas]
        self._waiting: list[Entry] = []  # a heap
        self._pinned: list[Entry] = []  # that go to the engine of their affinity without waiting for room
        self._paused: dict[int, deque[Entry]] = {}  # engine -> turns of its episodes that aren't held
        self._of_requests: dict[int, Reservation] = {}
        self._lengths: dict[tuple[bool, int], RunningMean] = {}  # of episodes or responses, by their limit
        self._pace, self._arrivals = EpisodePace(), itertools.count()

    def __bool__(self) -> bool:
        return bool(self._waiting or self._pinned or self._paused)

    def awaited(self) -> Iterator[asyncio.Future[Any]]:
        for entry in itertools.chain(self._waiting, self._pinned, *self._paused.values()):
            yield from entry.awaited

    def add(self, group: list[PendingRequest], place: int, affinity: Affinity | None) -> None:
        """Take requests that share a prompt."""
        responses = []
        for one in group:
            if isinstance(affinity, EpisodeReservation):
                self._add_turn(one, affinity)
            elif isinstance(episode := self._of_requests.get(one.number), EpisodeReservation):
                # Its engine has died. It must not queue behind episodes that wait for the room of its own.
                self._pinned.append(Entry((), [one], [episode], episode))
            else:
                responses.append(one)
        if responses:
            self._add_responses(responses, affinity)

    def _add_responses(self, group: list[PendingRequest], affinity: Affinity | None) -> None:
        request, length = group[0].request, self._length(group[0].sampling)
        prefix = prefix_of(request)
        for one in group:
            if one.number in self._of_requests:  # its engine has died
                self._unbind(self._of_requests[one.number])
            else:
                self._of_requests[one.number] = Reservation(None, prefix)
                one.response.add_done_callback(partial(self._end_response, one.number, length))
        spreads = not affinity and _is_worth_spreading(request, length)
        for part in [[one] for one in group] if spreads else [group]:
            reservations = [self._of_requests[one.number] for one in part]
            entry = Entry(
                (request.step, next(self._arrivals)), part, reservations, affinity or Affinity(), None, length
            )
            if affinity:
                self._pinned.append(entry)
            else:
                heapq.heappush(self._waiting, entry)

    @asynccontextmanager
    async def episode(self, request: Request, sampling: Sampling, siblings: Affinity) -> AsyncIterator[Affinity]:
        """Wait until an engine has room for an episode; yield the affinity for its turns."""
        length, admitted = self._length(sampling, of_episodes=True), asyncio.get_running_loop().create_future()
        episode = EpisodeReservation(None, prefix_of(request), length=length)
        near = Affinity() if _is_worth_spreading(request, length) else siblings
        heapq.heappush(
            self._waiting, Entry((request.step, next(self._arrivals)), [], [episode], near, admitted, length)
        )
        self._wake()
        try:
            await admitted
            self._await_environment(episode)
            yield episode
            length.add(episode.longest)
        finally:
            episode.is_over = True
            if episode.expiry:
                episode.expiry.cancel()
            self._unbind(episode)
            self._wake()

    def assign(self, assigned: Assigned) -> None:
        """Add what each of these engines can take now."""
        for index in self._paused.keys() - assigned.keys():
            self._pinned += self._paused.pop(index)
        for entry in self._pinned:
            if (home := entry.affinity.engine) not in assigned:
                home = min(assigned, key=lambda index: self.ledgers[index].load)
            entry.estimate()
            self._start(entry, home, assigned)
        self._pinned = []
        for index, turns in list(self._paused.items()):
            while turns and (turns[0].is_overdue or not turns[0].awaited or self._fits(turns[0], index)):
                self._start(first := turns.popleft(), index, assigned)
                if isinstance(episode := first.affinity, EpisodeReservation) and episode.turns > 1:
                    # Its hold can't expire while another of its turns waits behind one that needs the room.
                    turns = self._paused[index] = deque(sorted(turns, key=lambda one: one.affinity is not episode))
            if not turns:
                del self._paused[index]
        if self._waiting:
            self._assign_waiting(assigned)

    def _assign_waiting(self, assigned: Assigned) -> None:
        def is_open(index: int) -> bool:
            replica = self._replicas[index]
            is_full = index in self._paused or (replica.in_flight and replica.usage.is_full)
            return not is_full and len(replica.in_flight) + len(assigned[index]) < self._slots

        loads = {index: self.ledgers[index].load for index in assigned if is_open(index)}
        while self._waiting and loads:
            entry = self._waiting[0]
            entry.estimate()
            index = entry.affinity.engine if entry.affinity.engine in loads else min(loads, key=loads.__getitem__)
            if fits := self._fits(entry, index) or not entry.awaited:
                self._start(heapq.heappop(self._waiting), index, assigned)
                loads[index] = self.ledgers[index].load
            else:
                self.ledgers[index].is_crowded = True
            if not (fits and is_open(index)):
                del loads[index]

    def _start(self, entry: Entry, index: int, assigned: Assigned) -> None:
        if entry.admitted and not entry.admitted.done():
            self._bind(entry.reservations[0], index)
            entry.admitted.set_result(None)
        for one, reservation in zip(entry.requests, entry.reservations, strict=False):
            if not one.response.done():
                self._bind(reservation, index)
                assigned[index].append(one)
                if isinstance(reservation, EpisodeReservation):
                    one.response.add_done_callback(partial(self._time_turn, one.response.get_loop().time()))
        if not isinstance(entry.affinity, Reservation):
            entry.affinity.engine = index

    def _fits(self, entry: Entry, index: int) -> bool:
        ledger, first = self.ledgers[index], entry.reservations[0]
        if isinstance(first, EpisodeReservation) and first.engine == index:
            ledger.estimate(first)
        return first in ledger.held or ledger.fits(first, self._capacity(index))

    def _capacity(self, index: int) -> float:
        """A cache is overcommitted only as long as that lets all of its episodes run."""
        factor = 1 if self.ledgers[index].is_crowded else self._pace.overcommit
        return math.inf if self._pace.has_slow_tools else factor * self._replicas[index].cache_tokens or math.inf

    def _length(self, sampling: Sampling, of_episodes: bool = False) -> RunningMean:
        """Until some have ended, responses are taken to reach a quarter of their limit. Episodes are taken to be
        short: pausing those that outgrow the cache costs less than holding back those that don't."""
        limit = sampling.max_tokens
        guess, weight = (min(limit, FIRST_EPISODE_TOKENS), 1) if of_episodes else (limit / 4, 64)
        return self._lengths.setdefault((of_episodes, limit), RunningMean(guess, window=4096, count=weight))

    def _bind(self, one: Reservation, index: int) -> None:
        if isinstance(one, EpisodeReservation) and one.is_over:  # a turn that its environment hasn't waited for
            return
        if one.engine != index:
            self._unbind(one)
            one.engine = index
            self.ledgers[index].load += one.typical + CHUNK * len(one.prefix)
        self.ledgers[index].hold(one)

    def _unbind(self, one: Reservation) -> None:
        if one.engine is not None:
            self.ledgers[one.engine].release(one)
            self.ledgers[one.engine].load -= one.typical + CHUNK * len(one.prefix)
            self.ledgers[one.engine].is_crowded &= self.ledgers[one.engine].load > 0
            one.engine = None

    def _end_response(self, number: int, length: RunningMean, response: asyncio.Future[Response]) -> None:
        self._unbind(self._of_requests.pop(number))
        if not response.cancelled() and not response.exception():
            length.add(len(response.result().token_ids))
        self._wake()

    # The turns of episodes.

    def _add_turn(self, turn: PendingRequest, episode: EpisodeReservation) -> None:
        entry, index = Entry((), [turn], [episode], episode), episode.engine
        if index is None:  # the episode is over
            return self._pinned.append(entry)
        ledger, tokens = self.ledgers[index], turn.request.prompt_ids
        if episode.expiry:
            episode.expiry.cancel()
            if episode.context:
                self._pace.expired.add(0)
        if episode.context and not episode.turns:
            self._pace.tool_seconds.add(min(turn.response.get_loop().time() - episode.answered, HOLD_SECONDS))
        if not episode.context:  # an agent may bring a prompt of its own
            was_held = episode in ledger.held
            self._unbind(episode)
            episode.prefix = prefix_of(turn.request)
            self._bind(episode, index)
            if not was_held:
                ledger.release(episode)
        elif turn.request.history:
            self._pace.growth.add(len(tokens) - turn.request.history)
        episode.context, episode.expiry = len(tokens), None
        episode.turns += 1
        self._of_requests[turn.number] = episode
        turn.response.add_done_callback(partial(self._end_turn, turn.number, episode))
        ledger.resize(episode, max(len(tokens) - CHUNK * len(episode.prefix), 0) + int(self._pace.growth.value))
        if not ledger.is_crowded:
            ledger.hold(episode)
        ledger.shed(self._capacity(index))
        if episode in ledger.held:
            return self._pinned.append(entry)
        self._paused.setdefault(index, deque()).append(entry)
        timer = asyncio.get_running_loop().call_later(PAUSE_SECONDS, self._end_pause, entry)
        turn.response.add_done_callback(lambda _: timer.cancel())

    def _end_pause(self, entry: Entry) -> None:
        entry.is_overdue = True
        self._wake()

    def _time_turn(self, sent: float, response: asyncio.Future[Response]) -> None:
        self._pace.turn_seconds.add(response.get_loop().time() - sent)

    def _end_turn(self, number: int, episode: EpisodeReservation, response: asyncio.Future[Response]) -> None:
        if not response.cancelled() and not response.exception():
            own = episode.context - CHUNK * len(episode.prefix) + len(response.result().token_ids)
            episode.longest = max(episode.longest, own)
        del self._of_requests[number]
        episode.turns -= 1
        if not (episode.turns or episode.is_over):
            episode.answered = response.get_loop().time()
            self._await_environment(episode)

    def _await_environment(self, episode: EpisodeReservation) -> None:
        """Every hold expires, so an environment that waits for another episode can't block it."""
        seconds = max(self._pace.patience, 0 if episode.context else SETUP_SECONDS)
        episode.expiry = asyncio.get_running_loop().call_later(seconds, self._expire, episode)

    def _expire(self, episode: EpisodeReservation) -> None:
        assert episode.engine is not None
        episode.expiry = None
        self.ledgers[episode.engine].release(episode)
        if episode.context:
            self._pace.expired.add(1)
        self._wake()


def _is_worth_spreading(request: Request, length: RunningMean) -> bool:
    """Whether a group's balance over engines is worth prefilling and caching its prompt on each of them."""
    return length.value >= SPREAD_RATIO * len(request.prompt_ids)
