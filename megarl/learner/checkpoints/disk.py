"""What a checkpoint needs of the disk, known before the first one is written: its size, and the time to write it."""

import math
import os
import shutil
import time
from collections.abc import Iterable
from pathlib import Path

from megatron.core.dist_checkpointing.mapping import is_main_replica

from megarl.config.checkpoint_format import STATE_BYTES
from megarl.learner.checkpoints.shards import Sharded
from megarl.learner.mesh import Mesh
from megarl.learner.shared_progress import shared_progress
from megarl.runtime.phases import report_progress
from megarl.runtime.storage.io_progress import Pace

PROBE_SECONDS, PROBE_BYTES = 5.0, 1 << 30  # at most, on each rank
BLOCK = 1 << 22


def stored_bytes(weights: Iterable[Sharded], has_optimizer: bool) -> int:
    """Return this rank's part of the size of a model's checkpoint, without padding and small files."""
    own = (part.data for part in weights if is_main_replica(part.replica_id))
    return sum(data.numel() * (data.element_size() + STATE_BYTES * has_optimizer) for data in own)


def free_bytes(folder: Path) -> float:
    """Return the room for a folder that needn't exist; infinite on a file system that doesn't say, as FUSE may not."""
    usage = shutil.disk_usage(next(path for path in (folder.absolute(), *folder.absolute().parents) if path.is_dir()))
    return math.inf if usage == (0, 0, 0) else usage.free


def write_rate(file: Path, most: int, mesh: Mesh) -> float | None:
    """Return the bytes a second that all ranks together flush to disk, each up to `most` bytes to its `file`, which is
    left there. None if one can't write. Collective."""
    block, written = memoryview(os.urandom(min(BLOCK, most))), 0  # random: file systems compress
    mesh.barrier()
    with shared_progress(mesh):
        began, pace, most = time.monotonic(), Pace(PROBE_BYTES), min(most, PROBE_BYTES)
        try:
            with file.open("wb", buffering=0) as opened:
                while written < most and time.monotonic() - began < PROBE_SECONDS:
                    end = min(written + pace.size, most)
                    with pace.timed():
                        while written < end:
                            written += opened.write(block[: end - written])
                        os.fsync(opened.fileno())
                    report_progress()
            seconds = time.monotonic() - began
        except OSError:  # the checkpoint's own write says why
            seconds = math.inf
    sizes, times = zip(*mesh.gather((written, seconds)), strict=True)
    return sum(sizes) / max(times) or None
