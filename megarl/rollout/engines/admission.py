"""Admission by KV cache: what responses and episodes are expected to hold on each engine, and whether another fits.

These are estimates that only decide when and where a request runs. If they are too low, vLLM preempts or evicts.
"""

import asyncio
from collections import Counter
from dataclasses import dataclass, field, replace

from megarl.rollout.engines.messages import Request

CHUNK = 64  # tokens; prompts are taken to share their prefixes in such pieces
ADMIT_SHARE = 0.85  # of the cache, up to which episodes start or resume; the rest is for their growth
# An H100 engine prefills its whole cache in about 10 s. Holding it for tools that take nearly as long gains nothing.
HOLD_SECONDS = 7.0
HOLD_TURNS, LEAST_HOLD_SECONDS = 4, 0.1  # nor is it held while a tool takes so many times as long as a turn


@dataclass
class RunningMean:
    """The mean of about the last `window` values. The first `value` is a guess that stands for `count` of them."""

    value: float
    window: int
    count: int = 1

    def add(self, value: float) -> None:
        self.count = min(self.count + 1, self.window)
        self.value += (value - self.value) / self.count


def typical_tokens(length: RunningMean) -> int:
    """A running response or episode is halfway, on average."""
    return int(length.value / 2) + 1


@dataclass(eq=False)
class Affinity:
    """The engine that has a prefix in its cache. Requests that share this object go there, as long as it serves."""

    engine: int | None = None  # None: the first of these requests decides


@dataclass(eq=False)
class Reservation(Affinity):
    """The part of a KV cache that a response or an episode takes."""

    prefix: tuple[int, ...] = ()  # see `prefix_of`
    typical: int = 0  # tokens beyond the prefix that it is expected to have, on average over its life
    tokens: int = 0  # those that it has, or will have before it is next heard of


@dataclass(eq=False)
class EpisodeReservation(Reservation):
    """It lasts over all turns, and is held while a tool runs: vLLM would evict the history that is needed next."""

    length: RunningMean = field(kw_only=True)  # of the episodes of its kind that have ended
    turns: int = 0  # that are requested and not answered
    context: int = 0  # tokens that its latest turn has read
    longest: int = 0  # tokens beyond the prefix, after any turn
    expiry: asyncio.TimerHandle | None = None  # set while it is held for a tool
    answered: float = 0.0  # when its environment last took over
    is_over: bool = False


class History:
    """Tells how much of a turn's prompt the episode's previous turn has computed, by the last tokens of that."""

    def __init__(self) -> None:
        self._length, self._ending = 0, list[int]()

    def marked(self, request: Request) -> Request:
        tokens, before = request.prompt_ids, self._length
        continues = tokens[before - len(self._ending) : before] == self._ending and len(tokens) > before
        self._length, self._ending = len(tokens), tokens[-CHUNK:]
        return replace(request, history=before if continues else 0)


def prefix_of(request: Request) -> tuple[int, ...]:
    """Return a hash for each whole chunk of the prompt, which covers all tokens up to its end."""
    tokens, hashes = request.prompt_ids, [hash(request.images)]
    for end in range(CHUNK, len(tokens) + 1, CHUNK):
        hashes.append(hash((hashes[-1], *tokens[end - CHUNK : end])))
    return tuple(hashes[1:])


class CacheLedger:
    """The reservations on one engine. Shared prefixes count once."""

    def __init__(self) -> None:
        self.held: dict[Reservation, None] = {}
        self.load = 0  # typical tokens of all that is assigned to the engine, also of episodes that aren't held
        self.is_crowded = False  # whether anything has lacked room since the engine was last without load
        self._chunks = Counter[int]()
        self._tokens = self._expected = 0

    def hold(self, one: Reservation) -> None:
        if one not in self.held:
            self.held[one] = None
            self._chunks.update(one.prefix)
            self._count(one, 1)

    def release(self, one: Reservation) -> None:
        if one in self.held:
            del self.held[one]
            self._count(one, -1)
            for chunk in one.prefix:
                if (users := self._chunks.pop(chunk)) > 1:
                    self._chunks[chunk] = users - 1

    def resize(self, one: Reservation, tokens: int) -> None:
        is_held = one in self.held
        self._count(one, -is_held)
        one.tokens = tokens
        self._count(one, is_held)

    def estimate(self, one: EpisodeReservation) -> None:
        """Size a paused episode by the lengths that have become known since it began."""
        if one not in self.held:
            self.load += typical_tokens(one.length) - one.typical
            one.typical = typical_tokens(one.length)

    def fits(self, one: Reservation, capacity: float) -> bool:
        """An empty cache takes anything, so nothing waits for ever."""
        room = capacity * (ADMIT_SHARE if isinstance(one, EpisodeReservation) else 1)
        room -= CHUNK * len(self._chunks) + self._expected + max(one.tokens, one.typical)
        return not self.held or (room >= 0 and room >= CHUNK * sum(chunk not in self._chunks for chunk in one.prefix))

    def shed(self, capacity: float) -> None:
        """Release the shortest episodes, which are the cheapest to prefill again, until the rest fit."""
        while CHUNK * len(self._chunks) + self._tokens > capacity:
            self.is_crowded = True
            episodes = [one for one in reversed(self.held) if isinstance(one, EpisodeReservation)]
            if len(episodes) < 2:
                return
            self.release(min(episodes, key=lambda one: one.context))

    def _count(self, one: Reservation, sign: int) -> None:
        self._tokens += sign * one.tokens
        self._expected += sign * max(one.tokens, one.typical)


class EpisodePace:
    """How fast episodes grow, and how long their turns and tools take."""

    def __init__(self) -> None:
        self.growth = RunningMean(0.0, 256)  # tokens from one turn's prompt to the next
        self.turn_seconds = RunningMean(0.0, 256)
        self.tool_seconds = RunningMean(0.0, 256)
        self.expired = RunningMean(0.0, 256, count=16)  # share of the tool calls that outlast `patience`

    @property
    def patience(self) -> float:
        """The seconds for which an episode's cache is held while it waits for its environment."""
        return min(LEAST_HOLD_SECONDS + HOLD_TURNS * self.turn_seconds.value, HOLD_SECONDS)

    @property
    def overcommit(self) -> float:
        """How many caches' worth of episodes finish sooner together than in two waves, which each wait for tools."""
        return 1 + self.tool_seconds.value / HOLD_SECONDS

    @property
    def has_slow_tools(self) -> bool:
        """Whether it is faster to run all episodes at once, and to prefill their histories again."""
        return self.expired.value > 0.5
