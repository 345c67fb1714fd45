"""The values that follow from this machine's GPUs: the default precision, and how many engines they hold."""

import os
from typing import Any

from megarl.config.combined import Sections
from megarl.runtime.machine import gpu_capability, usable_gpus
from megarl.types import UserError

BF16_CAPABILITY = (8, 0)


def with_default_precision(values: dict[str, Any]) -> dict[str, Any]:
    """Return plain values with model.precision=bf16, if they leave it unset and the GPUs have bf16."""
    model = values.get("model")
    if isinstance(model, dict) and "precision" not in model and gpu_capability() >= BF16_CAPABILITY:
        return values | {"model": model | {"precision": "bf16"}}
    return values


def counts_engines(values: dict[str, Any]) -> bool:
    """Return whether rollout.engines is auto, or is unset for engines on this machine's GPUs."""
    rollout = values.get("rollout", {})
    if not isinstance(rollout, dict):
        return False
    if "engines" in rollout:
        return rollout["engines"] == "auto"
    return rollout.get("placement") != "ray" and bool(gpu_capability())


def engine_count(config: Sections, is_default: bool) -> int:
    """Return the engines that fill the GPUs of all nodes, each like this one; 1 without GPUs.

    By default, colocated engines take no GPU that the ranks leave free, as it may be another job's.
    """
    rollout, gpus = config.rollout, usable_gpus()
    if rollout.placement == "ray":
        raise UserError("rollout.engines=auto can't count the GPUs of a Ray cluster; use a number")
    is_rank = bool(os.environ.get("RANK"))
    here = int(os.environ.get("LOCAL_WORLD_SIZE") or 0) if is_rank else 0
    nodes = max(int(os.environ.get("WORLD_SIZE") or here) // here, 1) if here else 1
    ranks = here or config.learner.world_size or gpus - gpus % config.learner.fewest_ranks  # as the launcher starts
    if rollout.placement == "disaggregated":
        gpus -= ranks
    elif is_default:
        gpus = min(gpus, ranks)
    return max(gpus // rollout.gpus_per_node * (nodes // rollout.nodes_per_engine), 1)
