"""Train the quick start on all GPUs of a node: tensor and data parallelism, an engine with CUDA graphs on each GPU."""

from gpu.quickstart import check_agreement, check_run
from gpu.report import Report

ADAPTERS = ("learner.lora.rank=16", "optim.lr=3e-3")
MASKS = ("rollout.sampling_mask=true", "rollout.top_p=0.9", "rollout.top_k=8")


def run(report: Report) -> None:
    ranks = report.ranks_per_node // 2 * 2
    if not ranks:
        report.skipped("train", "needs two ranks or more")
        return
    layout = (f"learner.world_size={ranks}", f"rollout.engines={1 if report.toy else ranks}")
    check_run(report, f"{ranks} ranks", "bf16", layout)
    check_agreement(report, "adapters and sampling masks", (*layout, *ADAPTERS, *MASKS))
