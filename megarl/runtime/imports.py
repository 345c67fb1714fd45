"""Faster imports for megarl's own processes. This file imports nothing heavy."""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager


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


@contextmanager
def hidden(*modules: str) -> Iterator[None]:
    """Let imports of these modules fail in the block: libraries import optional ones whether they use them or not."""
    absent = [module for module in modules if module not in sys.modules]
    sys.modules.update(dict.fromkeys(absent))  # type: ignore[arg-type]
    try:
        yield
    finally:
        for module in absent:
            del sys.modules[module]


def without_wandb() -> AbstractContextManager[None]:
    """For importing Megatron, which would import wandb for timers that nothing logs. That import makes temporary
    folders, which a process that ends with an error leaves behind."""
    return hidden("wandb")
