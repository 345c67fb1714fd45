"""Collectives of all ranks and of each node's: right results, and bus bandwidth as nccl-tests defines it."""

import os
import time
from collections.abc import Callable

import torch
import torch.distributed as dist
from torch import Tensor

from gpu.ranks import RANK, RANKS, laid_out, report_memory_outside_torch, together
from gpu.report import Report
from megarl.learner.mesh import Mesh

REPEATS = 5


def run(report: Report) -> None:
    if RANKS == 1:
        report.skipped("collectives", "needs two ranks or more")
        return
    per_node = int(os.environ["LOCAL_WORLD_SIZE"])
    with laid_out({}) as mesh:
        report.number("backend", str(dist.get_backend()))
        groups = {f"{RANKS} ranks": dist.group.WORLD}
        if 1 < per_node < RANKS:
            groups[f"{per_node} ranks of a node"], _ = dist.new_subgroups(per_node)
        for name, group in groups.items():
            with together(report, name):
                _check(report, name, mesh, group)
        report_memory_outside_torch(report, mesh, "after the collectives")


def _check(report: Report, name: str, mesh: Mesh, group: dist.ProcessGroup) -> None:
    members = torch.tensor(dist.get_process_group_ranks(group), dtype=torch.float32, device=mesh.device)
    count = len(members)
    width = (2**16 if report.toy else 2**26) // count  # 256 MiB in all
    sent = torch.full((count, width), float(RANK), device=mesh.device)
    received = sent.clone()

    def measure(what: str, collective: Callable[[], object], expected: Tensor, passes: int) -> None:
        collective()
        report.holds(f"{name}: {what} is right", all(mesh.gather(bool((received == expected).all()))))
        mesh.barrier()
        began = time.monotonic()
        for _ in range(REPEATS):
            collective()
        torch.cuda.synchronize()
        seconds = max(mesh.gather(time.monotonic() - began)) / REPEATS
        report.timing(f"{name}: {what}", passes * sent.nbytes * (count - 1) / count / seconds / 1e9, "GB/s")

    measure("all-reduce", lambda: dist.all_reduce(received, group=group), members.sum(), 2)
    measure("all-to-all", lambda: dist.all_to_all_single(received, sent, group=group), members[:, None], 1)
