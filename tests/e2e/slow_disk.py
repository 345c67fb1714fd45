"""A hook for the ranks of a run, which gives them the disk that SLOW_DISK names."""

import os
import shutil
import threading
import time
from collections import Counter
from pathlib import Path

VARIABLE = "SLOW_DISK"


def held_until(steps):
    """Nothing of a checkpoint is written until the run has recorded so many steps."""
    from megarl.learner.checkpoints.saving import Saving

    write, metrics = Saving._write, Path(os.environ["MEGARL_TEST_RUN"], "metrics.jsonl")

    def held(saving, then):
        while metrics.read_text().count("\n") < steps:
            time.sleep(0.05)
        return write(saving, then)

    Saving._write = held


def flushes(bytes_a_second):
    """The page cache takes every write at once, and fsync lasts as long as its bytes do."""
    fsync, flushed, busy = os.fsync, Counter(), threading.Lock()

    def slow(descriptor):
        status = os.fstat(descriptor)
        if f"/__{os.environ['RANK']}_" in os.readlink(f"/proc/self/fd/{descriptor}"):
            with busy:
                time.sleep((status.st_size - flushed[status.st_ino]) / bytes_a_second)
                flushed[status.st_ino] = status.st_size
        fsync(descriptor)

    os.fsync = slow


def reads(bytes_a_second):
    from megarl.learner.checkpoints.shards import _Planner

    commit = _Planner.commit_tensor

    def slow(planner, item, tensor):
        time.sleep(tensor.nbytes / bytes_a_second)
        commit(planner, item, tensor)

    _Planner.commit_tensor = slow


def free(size):
    usage = shutil.disk_usage
    shutil.disk_usage = lambda folder: usage(folder)._replace(free=size)


if __name__ == "hook" and "RANK" in os.environ and (asked := os.environ.get(VARIABLE)):
    rank, name, number = asked.split()
    if rank == os.environ["RANK"]:
        from megarl.runtime.storage import io_progress

        io_progress.QUICK_SECONDS = 0.25
        globals()[name](int(number))
