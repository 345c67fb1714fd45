"""The checks of a run against the memory of this node and its GPUs."""

import math
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch

from megarl.config import Config
from megarl.config.attention import has_fused_layers
from megarl.config.checkpoint_format import choose_format
from megarl.config.contradictions import contradictions
from megarl.config.jobs import OFFLINE_JOBS
from megarl.config.model_rules import check_training
from megarl.models.architecture import Architecture
from megarl.models.family import architecture, read_hf_config
from megarl.planner.engines import state_blocks_gib
from megarl.planner.memory import (
    ENGINE_GIB,
    RESERVE,
    SPARE_GIB,
    Budget,
    budget,
    check_budget,
    lacks_state_blocks,
    of_rollout,
    of_update,
)
from megarl.planner.offline import SMALLEST_MICRO_BATCH, as_learner_sees, lack_of_memory
from megarl.planner.parameters import parameters
from megarl.planner.search import refusal_of
from megarl.planner.sizes import choose_sizes
from megarl.run.launcher import rank_count
from megarl.runtime.cgroups import memory_limit
from megarl.runtime.memory import GIB
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import warn
from megarl.types import UserError

_Options = dict[str, list[Any]]  # section.key -> values, the mildest first


def check_state_blocks(config: Config) -> None:
    """Check that the KV cache of engines on this machine's GPUs has a block of recurrent state for each sequence."""
    if config.rollout.placement == "ray" or not torch.cuda.is_available() or config.rollout.max_sequences is None:
        return
    arch, width = architecture(read_hf_config(config.model.path)), 2  # vLLM serves such models in bf16 only
    total = torch.cuda.get_device_properties(0).total_memory / GIB
    weights = parameters(arch).all * width / config.rollout.tensor_parallel_size / GIB
    of = Budget(
        total, 0, 0, 0, config.engine_share * total, weights, 1, state_blocks=state_blocks_gib(config, arch, width)
    )
    if refusal := lacks_state_blocks(config, of):
        raise UserError(refusal)
    if doubt := lacks_state_blocks(config, of, ENGINE_GIB):
        warn(ADVICE, f"engines may fail to start: {doubt}", "rollout.max_sequences")


def check_gpu_memory(config: Config, command: str) -> None:
    """Check that colocated engines fit beside the learner, if this machine has GPUs. Estimates only warn."""
    from megarl.planner.host_memory import describe, host_gib
    from megarl.rollout.engines.engine import ranks_here

    if command in OFFLINE_JOBS and torch.cuda.is_available():
        return _check_offline_memory(config)
    if command != "train" or config.rollout.placement != "colocated" or not torch.cuda.is_available():
        return
    gpus = torch.cuda.device_count()
    if "RANK" in os.environ:
        ranks, here = int(os.environ["WORLD_SIZE"]), ranks_here()
    else:
        ranks = here = rank_count(config.learner, gpus)
    if here is None:  # then the number of nodes that share the engines is unknown, too
        return
    if here > gpus:
        raise UserError(
            f"this node's {here} ranks see {gpus} GPUs, and engines share those: start at most as many ranks as GPUs, "
            "and let each see them all (srun --gpus-per-node, not --gpus-per-task)"
        )
    total = min(torch.cuda.get_device_properties(gpu).total_memory for gpu in range(gpus)) / GIB
    arch = architecture(read_hf_config(config.model.path))
    own_layers = not has_fused_layers(arch, config.learner, torch.bfloat16)

    def budget_of(config: Config) -> Budget:
        return budget(config, arch, ranks, gpus * (ranks // here), total, own_layers)

    config = choose_sizes(config, arch, budget_of).applied_to(config)
    of = budget_of(config)
    check_budget(config, of, gpus * (ranks // here))
    if (updating := of_update(config, of)) > total * (1 - RESERVE):
        smaller = [max(config.micro_batch_tokens // 2**n, config.least_micro_batch_tokens) for n in range(1, 32)]
        options: _Options = {"learner.micro_batch_tokens": smaller, "learner.recompute": ["selective", "full"]}
        warn(
            ADVICE,
            f"an update may take {updating:.0f} GiB of a GPU's {total:.0f}; "
            + _remedies(config, arch, options, budget_of),
            "learner.micro_batch_tokens",
        )
    if config.engines_sleep and (generating := of_rollout(config, of)) > total:
        share = math.floor(100 * (config.engine_share - (generating + SPARE_GIB - total) / total / of.engines)) / 100
        options = {"rollout.gpu_memory_utilization": [share], "learner.offload": ["optimizer", "all"]}
        warn(
            ADVICE,
            f"engines may fail to wake after the first step: with about {of.nccl:.0f} GiB for NCCL, "
            f"they and the learner take {generating:.0f} GiB of a GPU's {total:.0f}; "
            + _remedies(config, arch, options, budget_of),
            "rollout.gpu_memory_utilization",
        )
    host = host_gib(config, arch, of, ranks, here, choose_format(config, arch, ranks, here, memory_limit()))
    if sum(host.values()) > memory_limit() / GIB:
        warn(
            ADVICE,
            f"this node has {memory_limit() / GIB:,.0f} GiB of memory, and the run may take "
            f"{describe(host)}; ask for more memory, or use more nodes",
        )


def _check_offline_memory(config: Config) -> None:
    """Warn if an update of full micro-batches may not fit. An unset size is tried on the GPUs, and may shrink."""
    gpus = torch.cuda.device_count()
    ranks = int(os.environ["WORLD_SIZE"]) if "RANK" in os.environ else rank_count(config.learner, gpus)
    total = min(torch.cuda.get_device_properties(gpu).total_memory for gpu in range(gpus)) / GIB
    arch, planned = architecture(read_hf_config(config.model.path)), as_learner_sees(config)
    if not config.learner.micro_batch_tokens:
        planned = planned.with_settings(learner={"micro_batch_tokens": SMALLEST_MICRO_BATCH})
    own_layers = not has_fused_layers(arch, config.learner, torch.bfloat16)
    if lack := lack_of_memory(budget(planned, arch, ranks, ranks, total, own_layers)):
        warn(ADVICE, f"by calculation, {lack}; use a layout of megarl plan", "learner.micro_batch_tokens")


def _remedies(config: Config, arch: Architecture, options: _Options, budget_of: Callable[[Config], Budget]) -> str:
    """Return advice with the first value of each key that is accepted, and with which everything fits."""
    remedies = []
    for key, values in options.items():
        section, field = key.split(".")
        for value in dict.fromkeys(values):
            changed = config.with_settings(**{section: {field: value}})
            with suppress(UserError):
                check_training(arch, changed)
                if not any(contradictions(changed)) and refusal_of(changed, budget_of(changed)) is None:
                    remedies.append(f"{key}={value}")
                    break
    return f"use {', or '.join([*remedies, 'another layout (megarl plan)'])}"
