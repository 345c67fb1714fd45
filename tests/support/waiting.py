"""Tests wait for what is to happen, not for the time that it usually takes."""

import time
from collections.abc import Callable


def wait_until(condition: Callable[[], object], seconds: float = 300.0) -> None:
    """Fail after `seconds`, which are many: on a busy machine a process takes long to start."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"it didn't happen in {seconds:g} s"
        time.sleep(0.1)
