"""A rollout engine of the pool, across all of its processes: its state and its unfinished work."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

from megarl.rollout.engines.engine import Engine
from megarl.rollout.engines.messages import Done, Request, Response, Sampling
from megarl.rollout.engines.usage import Usage


class State(StrEnum):
    """Whether an engine can serve requests."""

    STARTING = "starting"
    STALE = "stale"  # has no weights, or refused the last ones: serves nothing before a complete update
    HEALTHY = "healthy"
    SUSPECT = "suspect"  # has unfinished work and has been silent for half of the time allowed
    DEAD = "dead"  # won't be started again


@dataclass
class Work:
    """A request, and the future of its response."""

    number: int
    request: Request
    sampling: Sampling
    response: asyncio.Future[Response]


@dataclass(eq=False)
class Member:
    """An engine of the pool, across all of its processes."""

    index: int
    log_path: Path
    state: State = State.STARTING
    engine: Engine | None = None
    work: dict[int, Work] = field(default_factory=dict)  # given to the engine and not answered yet
    reply: asyncio.Future[Done] | None = None  # to the command that it is carrying out
    begins: bool = False  # whether its next process is loading the model
    heard: float = 0.0  # when it last sent something, or got work after having none
    tokens: int = 0  # of its unfinished responses, when it last reported
    busy: float = 0.0  # seconds of generation, in all of its processes
    busy_before: float = 0.0  # the part of `busy` from processes that died
    usage: Usage = field(default_factory=Usage)  # since the metrics were last taken
    last_due: int | None = None  # of the last requests that it got
    postponed: bool = False  # whether its restart has been put off to the next rollout once already
    lives: int = 0  # processes started so far
    deaths: int = 0  # since it last finished a response
    last_words: str = ""  # error of its last process that died

    @property
    def owes(self) -> bool:
        return bool(self.work) or self.reply is not None

    @property
    def is_out_of_cache(self) -> bool:
        """Whether more requests would only wait for room in its KV cache."""
        return bool(self.work) and self.usage.is_full

    def of(self, what: object) -> str:
        """Return a message that says which engine it is about, what happened, and where the log is."""
        return f"rollout engine {self.index}: {what} (log: {self.log_path})"
