"""An event loop whose clock jumps to the next timer instead of waiting for it."""

import asyncio
import selectors
from collections.abc import Coroutine
from typing import Any


class _Skipping(selectors.SelectSelector):
    now = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout is None:
            raise RuntimeError("deadlock: every task waits, and no timer is set")
        self.now += timeout
        return []


class _VirtualLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._skipping, self.errors = _Skipping(), list[BaseException]()
        super().__init__(self._skipping)

    def time(self) -> float:
        return self._skipping.now

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        self.errors.append(context.get("exception") or RuntimeError(context["message"]))


def run_virtually[T](main: Coroutine[Any, Any, T]) -> T:
    """Like asyncio.run. It also raises the error of a callback, and RuntimeError at a deadlock."""
    loop = _VirtualLoop()
    try:
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            return runner.run(main)
    finally:
        if loop.errors:
            raise loop.errors[0]
