"""The speed/* metrics of a step's updates."""

import torch

from megarl.batches.batching import Update
from megarl.learner.learner import Learner
from megarl.planner.flops import update_flop
from megarl.planner.gpus import gpu_named
from megarl.types import Metrics


def speed_metrics(learner: Learner, updates: list[Update], seconds: float) -> Metrics:
    """Return speed/tflops, the TFLOP/s of a rank in updates that took `seconds`, and on known GPUs speed/mfu, their
    share of the dense bf16 peak. Collective."""
    if not updates:
        return {}
    mesh, frozen, critic = learner.mesh, bool(learner.config.learner.lora), bool(learner.critic)
    own = (
        sum(update_flop(learner.arch, update.minibatch, frozen, critic) for update in updates) if mesh.reports else 0.0
    )
    flops = float(mesh.sum(torch.tensor([own], dtype=torch.float64))) / mesh.world_size / seconds
    gpu = gpu_named(torch.cuda.get_device_name(mesh.device)) if mesh.device.type == "cuda" else None
    return {"speed/tflops": flops / 1e12} | ({"speed/mfu": flops / gpu.flops} if gpu else {})
