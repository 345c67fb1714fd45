"""Imports without the garbage collector, for megarl's own processes. This file imports nothing heavy."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def importing() -> Iterator[None]:
    """Pause the garbage collector for the block, then exempt all objects from it for good.

    Imports create objects that live as long as the process. Scanning them again and again is a fifth of the
    time to import vLLM, and half a second for each later full collection.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        if was_enabled:
            gc.enable()
