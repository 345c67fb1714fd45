"""Full garbage collections between steps. Within a step they would scan all of its responses again and again."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager

LATER = 100  # times the usual threshold, after which a very long step has a full collection all the same


@contextmanager
def full_collections_deferred() -> Iterator[Callable[[], None]]:
    """Defer full collections in the block; yield a function that runs one once the usual threshold is passed."""
    young, middle, full = gc.get_threshold()

    def collect_if_due() -> None:
        if not gc.isenabled():  # as by Megatron, for all the steps that the write of a checkpoint overlaps
            gc.collect(1)
        if gc.get_count()[2] > full:
            gc.collect()

    gc.set_threshold(young, middle, full * LATER)
    try:
        yield collect_if_due
    finally:
        gc.set_threshold(young, middle, full)
