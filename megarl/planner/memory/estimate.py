"""Add up the budget of a run's fullest GPU."""

import math
from dataclasses import replace

from megarl.config import Config
from megarl.models.architecture import Architecture
from megarl.planner.activations import TILE, activations, critical_stages
from megarl.planner.engines import moe_workspace_gib, state_blocks_gib
from megarl.planner.kv_cache import held_per_sequence
from megarl.planner.memory.engine import engine_weights_gib
from megarl.planner.memory.learner import LearnerState, workspace_gib
from megarl.planner.memory.nccl import engine_nccl_gib, learner_nccl_gib, sync_nccl_gib
from megarl.planner.memory.record import Budget
from megarl.planner.memory.weight_sync import inbox_gib, staging_gib
from megarl.planner.parameters import value_bytes
from megarl.runtime.memory import GIB


def budget(
    config: Config,
    arch: Architecture,
    ranks: int,
    gpus: int,
    total: float,
    own_layers: bool = False,
    on_cpu: bool = False,
) -> Budget:
    """Return the budget of the fullest of `gpus` GPUs of `total` GiB, which `ranks` ranks and the engines share.
    `own_layers`: the learner uses megarl's layers instead of Transformer Engine's. `on_cpu`: they are unfused.

    It is that of the stage with the largest state, with as many activations as make it the highest peak of any stage.
    """
    state = LearnerState(config, arch, ranks)
    shared = _same_for_all_stages(config, arch, ranks, gpus, total, own_layers)
    logits = config.micro_batch_tokens * arch.vocab_size // config.learner.tensor_model_parallel_size
    tile = min(TILE, logits)  # less only for a tiny vocabulary
    stages = [
        replace(
            shared,
            weights=state.weights(stage),
            gradients=state.gradients(stage),
            moments=state.moments(stage),
            host_optimizer=state.host_optimizer(stage),
            fp8=state.fp8_copies(stage),
            activations=activations(config, arch, tile, own_layers, stage, on_cpu) / GIB,
        )
        for stage in critical_stages(config, arch)
    ]
    largest = max(stages, key=lambda stage: stage.learner)
    peak_above_largest = max(stage.learner - largest.learner + stage.activations for stage in stages)
    return replace(largest, activations=peak_above_largest)


def _same_for_all_stages(
    config: Config, arch: Architecture, ranks: int, gpus: int, total: float, own_layers: bool
) -> Budget:
    """Return the budget without the learner's state and activations, which depend on the pipeline stage."""
    workers = config.rollout.engines * config.rollout.tensor_parallel_size
    return Budget(
        total=total,
        weights=0.0,
        gradients=0.0,
        moments=0.0,
        engine=config.engine_share * total,
        engine_weights=engine_weights_gib(config, arch),
        engines=math.ceil(workers / gpus),
        longest=held_per_sequence(config, arch, config.max_sequence_tokens) / GIB,
        workspace=workspace_gib(config, arch, own_layers),
        nccl=learner_nccl_gib(config, arch, ranks, gpus),
        inbox=inbox_gib(config, arch),
        staging=staging_gib(config, arch),
        engine_nccl=engine_nccl_gib(config, arch),
        sync_nccl=sync_nccl_gib(config, ranks),
        moe_workspace=moe_workspace_gib(config, arch, total, value_bytes(config)),
        state_blocks=state_blocks_gib(config, arch, value_bytes(config)),
    )
