"""Messages between the reward pool and a worker. After a Call, the next one waits for its reply or for Awaits."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from megarl.rewards.scoring import Score, Settings
from megarl.workers.parcels import Parcel
from megarl.workers.services.outages import Origin
from megarl.workers.services.waits import Wait


@dataclass(frozen=True)
class Load:
    """What a worker is to run: one reward, never a sum."""

    name: str
    settings: Settings
    memory_bytes: int
    module: str | None = None  # whose `scorer(settings)` it runs, if it is no reward


@dataclass(frozen=True)
class Loaded:
    """What a worker says of its reward, once it is ready."""

    batched: bool = False
    call: str = ""  # how a function of the user's is called
    is_warning: bool = False  # the user may expect another call
    takes_tokens: bool = False  # it has the parameter completion_ids


@dataclass(frozen=True)
class Call:
    number: int
    argument: Any  # (answer, reference); with a `prompt`, the other fields of a scorer's Batch
    cpu_seconds: float
    prompt: Parcel | None = None


@dataclass(frozen=True)
class Cancel:
    """Give up an async call; it is answered by Cancelled."""

    number: int


@dataclass(frozen=True)
class Awaits:
    """The worker has nothing to compute: this call, its latest, and all others wait."""

    number: int


@dataclass(frozen=True)
class Waiting:
    """A call waits for a service, whose policy limits its time."""

    number: int
    wait: Wait


@dataclass(frozen=True)
class Done:
    number: int
    scores: list[Score]


@dataclass(frozen=True)
class Failed:
    number: int
    reason: str
    worn: bool = False  # the worker should be replaced
    is_outage: bool = False  # a service stays down, and the run has to stop
    origin: Origin = Origin.MACHINE


@dataclass(frozen=True)
class Cancelled:
    number: int
    origin: Origin  # of the delay


@dataclass(frozen=True)
class Blocked:
    """The worker's main thread has begun, or has ceased, to wait for a server."""

    by_server: bool
