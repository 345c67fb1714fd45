"""Calls that may block for ever, such as those to a frozen peer or a hung file system."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import TypeVar

T = TypeVar("T")


def in_thread(work: Callable[[], T], name: str | None = None) -> Future[T]:
    """Start `work` on a thread of its own. Unlike an executor's, it doesn't keep the process from exiting."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, name=name, daemon=True).start()
    return future


def within(seconds: float, work: Callable[[], T], otherwise: T) -> T:
    """Return the result of `work`, or `otherwise` if it takes longer; it then goes on in the background."""
    future = in_thread(work)
    return future.result() if wait([future], seconds).done else otherwise
