"""Train the quick start on all GPUs of a node: tensor and data parallelism, an engine with CUDA graphs on each GPU."""

from __future__ import annotations

from gpu.quickstart import check_run
from gpu.report import Report


def run(report: Report) -> None:
    ranks = report.ranks_per_node // 2 * 2
    if not ranks:
        report.skipped("train", "needs two ranks or more")
        return
    layout = (f"learner.world_size={ranks}", f"rollout.engines={1 if report.toy else ranks}")
    check_run(report, f"{ranks} ranks", "bf16", layout)
