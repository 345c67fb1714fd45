"""rollout.engines=auto: as many engines as the job's GPUs have room for."""

from __future__ import annotations

import os
from typing import Any

from megarl.config.combined import Sections
from megarl.runtime.machine import usable_gpus
from megarl.types import UserError


def is_auto(values: dict[str, Any]) -> bool:
    return isinstance(rollout := values.get("rollout"), dict) and rollout.get("engines") == "auto"


def engine_count(config: Sections) -> int:
    """Return the engines that fill the GPUs of all nodes, each like this one; 1 without GPUs."""
    rollout, gpus = config.rollout, usable_gpus()
    if rollout.placement == "ray":
        raise UserError("rollout.engines=auto can't count the GPUs of a Ray cluster; use a number")
    is_rank = bool(os.environ.get("RANK"))
    here = int(os.environ.get("LOCAL_WORLD_SIZE") or 0) if is_rank else 0
    nodes = max(int(os.environ.get("WORLD_SIZE") or here) // here, 1) if here else 1
    if rollout.placement == "disaggregated":
        gpus -= here or config.learner.world_size or gpus
    return max(gpus // rollout.gpus_per_node * (nodes // rollout.nodes_per_engine), 1)
