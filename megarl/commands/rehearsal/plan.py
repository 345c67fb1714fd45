"""The planner's figures for each phase of a rehearsal, on the hardware that it runs on."""

import os
from dataclasses import dataclass, replace

import torch

from megarl.config import Config
from megarl.config.attention import has_fused_layers
from megarl.config.checkpoint_format import choose_format
from megarl.models.architecture import Architecture
from megarl.planner.gpus import Gpu, gpu_named
from megarl.planner.host_memory import host_gib
from megarl.planner.ledger import ledger
from megarl.planner.memory import Budget, budget
from megarl.planner.sizes import choose_sizes
from megarl.planner.step_time import Lengths, step_seconds
from megarl.rollout.engines.engine import ranks_here
from megarl.rollout.engines.options import cpu_cache_bytes
from megarl.run.launcher import rank_count
from megarl.runtime.cgroups import memory_limit
from megarl.runtime.machine import usable_gpus
from megarl.runtime.memory import GIB

# In the order of the table: each phase -> the phase of the planner's ledger that holds the same memory.
PHASES = {
    "start": "rollout",
    "weight sync": "sync",
    "rollout": "rollout",
    "update": "update",
    "evaluation": "rollout",
    "checkpoint": "checkpoint",
    "checkpoint write": "checkpoint",
    "restore": "checkpoint",
    "export": "checkpoint",
}


@dataclass(frozen=True)
class Hardware:
    """The job's nodes, if they are like this one."""

    ranks: int
    ranks_per_node: int
    host_gib: float
    gpus_per_node: int = 0
    gpu_gib: float = 0.0
    data_sheet: Gpu | None = None

    @classmethod
    def of_job(cls, config: Config) -> Hardware:
        """On a rank, or in megarl's launcher."""
        gpus, is_rank = usable_gpus(), "RANK" in os.environ
        ranks = int(os.environ["WORLD_SIZE"]) if is_rank else rank_count(config.learner, gpus)
        nodes = cls(ranks, (ranks_here() if is_rank else None) or ranks, memory_limit() / GIB)
        if not gpus:
            return nodes
        gpu = torch.cuda.get_device_properties(0)
        return replace(nodes, gpus_per_node=gpus, gpu_gib=gpu.total_memory / GIB, data_sheet=gpu_named(gpu.name))

    @property
    def nodes(self) -> int:
        return self.ranks // self.ranks_per_node


class PhasePlan:
    """Raises UserError if no checkpoint of the config fits a node's memory."""

    def __init__(self, config: Config, arch: Architecture, hardware: Hardware) -> None:
        on_gpu = hardware.gpus_per_node > 0
        own_layers = not (on_gpu and has_fused_layers(arch, config.learner, torch.bfloat16))
        self._gpus = max(hardware.gpus_per_node * hardware.nodes, hardware.ranks)

        def budget_of(sized: Config) -> Budget:
            return budget(sized, arch, hardware.ranks, self._gpus, hardware.gpu_gib, own_layers, not on_gpu)

        if on_gpu:
            config = choose_sizes(config, arch, budget_of).applied_to(config)
        config = _with_fullest_micro_batch(config, hardware.ranks)
        self.config, self._arch, self._hardware = config, arch, hardware
        self.budget = budget_of(config)
        if config.rollout.placement != "colocated":
            self.budget = replace(self.budget, engine=0.0, engine_nccl=0.0, engines=0)
        figures = ledger(config, self.budget)
        self.gpu = {name: figures[like] for name, like in PHASES.items()} if on_gpu else {}  # GiB of a rank's GPU
        self.host = self._host()  # GiB of a node: what grows with the model

    def seconds(self) -> dict[str, float]:
        """Return the times of a step's phases at full length; none for GPUs or placements that the planner lacks."""
        config, gpu = self.config, self._hardware.data_sheet
        if gpu is None or config.rollout.placement != "colocated":
            return {}
        lengths = Lengths(config.data.max_prompt_tokens, config.rollout.max_response_tokens)
        of = step_seconds(config, self._arch, self.budget, self._gpus, gpu, lengths)
        return {
            "weight sync": of["weights"],
            "rollout": of["generation"] + of["offload"],
            "update": of["scoring"] + of["update"],
        }

    def _host(self) -> dict[str, float]:
        config, of, hardware, rollout = self.config, self.budget, self._hardware, self.config.rollout
        layout = hardware.ranks, hardware.ranks_per_node
        format = choose_format(config, self._arch, *layout, int(hardware.host_gib * GIB))
        uses = host_gib(config, self._arch, of, *layout, format)
        saving, updating = uses.pop("checkpoint"), 0.0
        always = sum(uses.values())
        if not hardware.gpus_per_node:  # the host holds what GPUs would
            engine = (of.engine_weights + cpu_cache_bytes(config) / GIB) * rollout.tensor_parallel_size
            always = of.learner * hardware.ranks_per_node + engine * rollout.engines / hardware.nodes
            updating = of.activations * hardware.ranks_per_node
        return {
            name: always + updating * (name == "update") + saving * name.startswith("checkpoint") for name in PHASES
        }


def _with_fullest_micro_batch(config: Config, ranks: int) -> Config:
    """Lower learner.micro_batch_tokens to a rank's part of an update, if that is less."""
    learner, schedule = config.learner, config.schedule
    prompts = -(-(schedule.minibatch_prompts or schedule.prompts_per_step) // learner.data_parallel_size(ranks))
    tokens = min(config.micro_batch_tokens, prompts * config.max_group_size * config.max_trained_tokens)
    return config.with_settings(learner={"micro_batch_tokens": tokens})
