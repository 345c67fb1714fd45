"""For parts that run on all ranks: a layout's process groups, and cases that the ranks begin and end together."""

import gc
import itertools
import os
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import cache
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from gpu.report import Report
from megarl.config import LearnerConfig
from megarl.learner.mesh import Mesh

RANK, RANKS = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
OUTSIDE_TORCH_GIB = 8.0  # what the shipped configs leave for CUDA contexts and NCCL
FAILURE_SECONDS = 30  # that a rank with an error waits for the others to have it too
_cases = itertools.count()


def fits(layout: dict[str, int]) -> bool:
    return RANKS % LearnerConfig(**layout).fewest_ranks == 0


@contextmanager
def laid_out(layout: dict[str, Any]) -> Iterator[Mesh]:
    """Yield the mesh of these keys of `learner`, over all ranks."""
    shared = os.environ.get("GPU_CHECK_FILES")  # the only folder that the nodes must share
    mesh = Mesh(LearnerConfig(**layout), Path(shared) if shared else None)
    yield mesh
    gc.collect()
    mesh.barrier()
    mesh.close(last=False)


@contextmanager
def together(report: Report, name: str) -> Iterator[None]:
    """Like `report.attempt`, for collective code. After an error that all ranks have, the next case runs.

    If only some have it, the others are waiting in a collective: this rank then ends, and the part with it.
    """
    case, errors = next(_cases), report.errors
    with report.attempt(name):
        yield
    if RANKS > 1 and report.errors > errors:
        _store().set(f"failed/{case}/{RANK}", "")
        try:
            _store().wait([f"failed/{case}/{rank}" for rank in range(RANKS)], timedelta(seconds=FAILURE_SECONDS))
        except dist.DistError:
            os._exit(1)  # NCCL's teardown would wait for the others


def report_memory_outside_torch(report: Report, mesh: Mesh, what: str) -> None:
    """Report the most that any GPU holds beside torch's allocator: contexts, NCCL's buffers, other processes."""
    if mesh.device.type == "cuda":
        mesh.barrier()
        free, total = torch.cuda.mem_get_info()
        outside = max(mesh.gather(total - free - torch.cuda.memory_reserved()))
        report.at_most(f"{what}: GPU memory outside torch", outside / 2**30, OUTSIDE_TORCH_GIB, "GiB")


@cache
def _store() -> dist.Store:
    return dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), is_master=False)
