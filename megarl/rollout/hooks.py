"""What the rollout tells the loop that runs it, and asks of it."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import NoReturn


def raise_error(error: Exception) -> NoReturn:
    raise error


@dataclass(frozen=True)
class RolloutHooks:
    """By default, nothing stops a rollout, and its errors are raised."""

    # Collective. If it returns True, a wait for samples returns None, and all sampling ends.
    should_stop: Callable[[], bool] = lambda: False
    # Gets an error of the rollout. Unless it raises that, it must make `should_stop` true.
    on_error: Callable[[Exception], None] = raise_error
    # Called if a service stays down. Unless it makes `should_stop` true, rank 0 raises ServiceDown.
    on_outage: Callable[[str], None] = lambda outage: None
    # Collective. Called at each poll for samples.
    while_waiting: Callable[[], None] = lambda: None
