"""Feed a tracker that is on another machine, and so may be down: it gets what it has missed once it is back."""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple, Protocol

from megarl.runtime.messages.error_text import first_line
from megarl.runtime.messages.log import ADVICE, alarm
from megarl.types import Metrics

FIRST_PAUSE, LONGEST_PAUSE = 10.0, 600.0  # seconds between attempts to connect
TRIES = 3  # connections on which an event may fail before it is left out


class Responses(NamedTuple):
    """One response to each of a few held-out problems."""

    step: int
    columns: dict[str, list[Any]]


class Alert(NamedTuple):
    """What a tracker on another machine learns of an alarm. Its text may quote data, responses or exceptions."""

    step: int
    summary: str


Sent = Metrics | Responses | Alert  # metrics have their step


class Connection(Protocol):
    """A run at a tracker. Opening one, and each method, may raise any error."""

    last_step: int | None  # of the metrics that it has; -1: it has none; None: it can't tell

    def send(self, event: Sent) -> None: ...

    def finish(self, has_failed: bool) -> None: ...


class CatchingUp:
    """Keeps every event of an attempt, after the rows of metrics that `earlier` attempts have recorded."""

    def __init__(
        self, name: str, connect: Callable[[], Connection], earlier: Iterable[Metrics], say: Callable[[str], object]
    ) -> None:
        self._name, self._connect, self._say = name, connect, say
        self._events: list[Sent] = [*earlier]
        self._first = self._next = len(
            self._events
        )  # the places of this attempt's first event, and of the next to send
        self._connection: Connection | None = None
        self._failures = Counter[int]()  # by the event's place
        self._pause, self._next_try = 0.0, 0.0  # no pause: the last attempt has succeeded

    def feed(self, events: Iterator[Sent | int], last_resort: Callable[[], Connection] | None = None) -> None:
        """The last event is the exit code. If the tracker is down even then, `last_resort` gets what it lacks."""
        self._try(self._connect)
        for event in events:
            if isinstance(event, int):
                return self._finish(bool(event), last_resort)
            self._events.append(event)
            if time.monotonic() >= self._next_try:
                self._try(self._connect)

    def _finish(self, has_failed: bool, last_resort: Callable[[], Connection] | None) -> None:
        ways = [self._connect] * (2 if self._connection else 1)  # an open connection may turn out to be dead
        if not any(self._try(connect, has_failed) for connect in filter(None, [*ways, last_resort])):
            self._say(
                alarm(ADVICE, f"{self._name} lacks steps, which it gets at the next --resume", name="tracker_behind")
            )

    def _try(self, connect: Callable[[], Connection], has_failed: bool | None = None) -> bool:
        """Send what the tracker lacks, and finish its run unless `has_failed` is None. Return whether that worked."""
        try:
            connection = self._connection = self._connection or self._opened(connect)
            self._send_the_rest(connection)
            if has_failed is not None:
                connection.finish(has_failed)
        except Exception as error:  # of a library, the disk or the network
            if not self._pause:
                failure = (
                    f"{self._name} is unavailable ({first_line(error)}); it gets the missing steps once it is back"
                )
                self._say(alarm(ADVICE, failure, name="tracker_unavailable"))
            self._connection, self._pause = None, min(2 * self._pause or FIRST_PAUSE, LONGEST_PAUSE)
            self._next_try = time.monotonic() + self._pause
            return False
        if self._pause and connect is self._connect:
            self._say(f"{self._name} has caught up")
        self._pause = self._next_try = 0.0
        return True

    def _opened(self, connect: Callable[[], Connection]) -> Connection:
        """Connect, and go back to the first row of metrics that the tracker lacks."""
        connection = connect()
        if (last := connection.last_step) is None:
            self._next = self._first
            return connection
        lacking = (
            place for place, event in enumerate(self._events) if isinstance(event, dict) and event["step"] > last
        )
        self._next = min(self._next, next(lacking, self._next))
        return connection

    def _send_the_rest(self, connection: Connection) -> None:
        while self._next < len(self._events):
            if self._failures[self._next] < TRIES:  # else the tracker refuses it, and it mustn't hold up the others
                self._failures[self._next] += 1
                connection.send(self._events[self._next])
                del self._failures[self._next]
            self._next += 1
