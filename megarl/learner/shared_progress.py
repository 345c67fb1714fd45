"""Work that each rank does by itself, and for as long as its bytes take: any rank's progress counts on all."""

import math
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import torch

from megarl.learner.mesh import Mesh
from megarl.runtime.phases import LOOK_SECONDS, report_progress, silence


@contextmanager
def shared_progress(mesh: Mesh, patience: float = math.inf) -> Iterator[None]:
    """Collective; ends when all ranks have left the block, or one has failed. The block must run no collective.

    A rank that is done early would otherwise see no progress, and wait in one collective until that times out. Where
    no watchdog runs, give `patience`: the ranks that are done raise TimeoutError after so long without progress.
    """
    if mesh.world_size == 1:
        yield
        return
    ended, failed = threading.Event(), threading.Event()

    def exchange() -> None:
        heard = time.monotonic()
        while True:
            is_busy = not ended.wait(LOOK_SECONDS)
            has_moved = time.monotonic() - silence()[1] > heard
            own = torch.tensor(
                [is_busy, has_moved, failed.is_set(), time.monotonic() - heard > patience], dtype=torch.int32
            )
            any_is_busy, any_has_moved, any_has_failed, any_is_overdue = mesh.max(own).tolist()
            if any_has_moved:
                report_progress()
                heard = time.monotonic()  # after it, or the ranks would echo each other's progress forever
            if any_has_failed or not any_is_busy:
                return
            if any_is_overdue and not any_has_moved:
                raise TimeoutError(f"no rank has made progress for {patience:.0f} s; check the file system")

    with ThreadPoolExecutor(1, "progress") as thread:
        exchanged = thread.submit(exchange)
        try:
            yield
        except BaseException:
            failed.set()
            raise
        finally:
            ended.set()
    exchanged.result()
