"""The sizes that a run chooses for its GPUs: their choice before the engines start, their proof, and their record."""

import json
from dataclasses import asdict, replace
from pathlib import Path

import torch

from megarl.config import Config
from megarl.config.attention import has_fused_layers
from megarl.learner.checks.memory_trial import proven_micro_batch
from megarl.learner.learner import Learner
from megarl.learner.mesh import Mesh
from megarl.models.architecture import Architecture
from megarl.monitoring.logger import RunLog
from megarl.planner.memory import PROCESS_GIB, Budget, budget
from megarl.planner.nodes import gpus_of
from megarl.planner.sizes import GpuSizes, choose_sizes, smallest_micro_batch
from megarl.runtime.files import read_json, write_whole
from megarl.runtime.memory import GIB
from megarl.runtime.phases import phase

RECORD = "logs/sizes.json"


def sizes_for_gpus(config: Config, arch: Architecture, mesh: Mesh) -> GpuSizes | None:
    """Return the sizes for the rank with the least free memory, or None on CPUs. Collective."""
    if mesh.device.type != "cuda":
        return None
    free_bytes, total_bytes = min(mesh.gather(torch.cuda.mem_get_info()))
    available_gib = min(free_bytes / GIB + PROCESS_GIB, total_bytes / GIB)  # the budget counts this process
    own_layers = not has_fused_layers(arch, config.learner, torch.bfloat16)
    gpus = gpus_of(config, mesh.world_size)

    def budget_of(sized: Config) -> Budget:
        of = budget(sized, arch, mesh.world_size, gpus, available_gib, own_layers)
        if share := config.rollout.gpu_memory_utilization:  # of the whole GPU
            return replace(of, engine=share * total_bytes / GIB)
        return of

    if mesh.rank != 0:
        return mesh.broadcast(None)
    sizes = choose_sizes(config, arch, budget_of, total_bytes / GIB)
    return mesh.broadcast(as_recorded(sizes, config))


def as_recorded(sizes: GpuSizes, config: Config) -> GpuSizes:
    """Return the sizes with no larger micro-batch than an earlier start of the run has proven on such a GPU."""
    file = Path(config.run.dir) / RECORD
    if config.learner.micro_batch_tokens or not file.is_file():
        return sizes
    record = read_json(file)
    if record["gpu"] != torch.cuda.get_device_name():
        return sizes
    tokens = min(record["chosen"].get("micro_batch_tokens", sizes.micro_batch_tokens), sizes.micro_batch_tokens)
    return replace(sizes, micro_batch_tokens=max(tokens, smallest_micro_batch(config)))


def settle_sizes(config: Config, sizes: GpuSizes, learner: Learner, log: RunLog) -> GpuSizes:
    """Prove a chosen micro-batch, give it to the learner, and record and return the sizes. Collective.

    Call this once the engines hold the memory that they will hold during an update.
    """
    if not config.learner.micro_batch_tokens:
        with phase("memory_trial"):
            longest = config.data.max_prompt_tokens + config.rollout.max_response_tokens
            tokens = proven_micro_batch(learner, sizes.micro_batch_tokens, smallest_micro_batch(config), longest)
        sizes = replace(sizes, micro_batch_tokens=tokens)
    learner.micro_batch_tokens = sizes.micro_batch_tokens
    chosen = _chosen(config, sizes)
    if chosen:
        log.say("chosen for this GPU: " + ", ".join(f"{name}={json.dumps(value)}" for name, value in chosen.items()))
    if learner.mesh.rank == 0:
        record = {"gpu": torch.cuda.get_device_name(), "chosen": chosen}
        write_whole(Path(config.run.dir) / RECORD, json.dumps(record, indent=2) + "\n")
    return sizes


def _chosen(config: Config, sizes: GpuSizes) -> dict[str, object]:
    """Return those of the sizes that the config leaves unset."""
    given = config.learner.model_dump() | config.rollout.model_dump()
    return {name: value for name, value in asdict(sizes).items() if given.get(name) is None and value is not None}
