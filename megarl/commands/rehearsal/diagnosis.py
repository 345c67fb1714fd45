"""After an OOM: which memory ran out, and the nearest layout that should fit."""

import itertools
import math
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

from megarl.commands.rehearsal.meter import PhaseUsage
from megarl.commands.rehearsal.plan import Hardware, PhasePlan
from megarl.config import Config
from megarl.config.checkpoint_format import PER_RANK
from megarl.config.decode_context import check_decode_context
from megarl.config.model_rules import check_training
from megarl.models.architecture import Architecture
from megarl.models.family import architecture, read_hf_config
from megarl.planner.gpus import GPUS
from megarl.planner.memory import RESERVE
from megarl.planner.search import check_sizes, refusal_of
from megarl.planner.speed_settings import Overrides, pasted, with_overrides
from megarl.planner.step_time import compute_seconds
from megarl.run.launcher import RunFailed
from megarl.runtime.cgroups import memory_limit
from megarl.runtime.memory import GIB
from megarl.runtime.messages.secrets import redacted
from megarl.runtime.processes import had_oom_kill
from megarl.types import UserError

Memory = Literal["GPU", "host"]
# What torch, CUDA's libraries, NCCL and vLLM's allocator say. An engine's error arrives as text.
SIGNS: dict[Memory, str] = {
    "host": r"DefaultCPUAllocator|Cannot allocate memory|\bMemoryError",
    "GPU": r"(?i)cuda.{0,40}out.?of.?memory|OutOfMemoryError|ALLOC_FAILED",
}
MARGIN = 0.1  # an OOM doesn't tell how much was missing: a layout must free this share of what was in use
MOST_CHANGES = 3
AS_FAST = 1.05  # planned step times within this factor count as equal
PHASE = "phase"  # a file in the rehearsal's run folder: what rank 0 is doing


class RehearsalFailed(RuntimeError):
    """The message names the phase, and what to change."""


def exhausted(error: str) -> Memory | None:
    """Return which memory has run out, by an error's type and message; None if it is another error."""
    return next((memory for memory, signs in SIGNS.items() if re.search(signs, error)), None)


def out_of_memory(config: Config, phase: str, memory: Memory, usage: PhaseUsage, error: str) -> RehearsalFailed:
    """Return the error of a rehearsal that has run out of memory, with this much in use."""
    used = usage.gpu if memory == "GPU" else usage.host
    if config.is_offline:
        return RehearsalFailed(
            f"out of {memory} memory in phase {phase}, with {used:.3g} GiB in use\n{redacted(error.splitlines()[0])}\n"
            "use a layout of megarl plan, learner.recompute=full, or a lower learner.micro_batch_tokens"
        )
    arch, hardware = architecture(read_hf_config(config.model.path)), Hardware.of_job(config)
    planned = _figures(PhasePlan(config, arch, hardware), memory)[phase]
    changes = nearest_layout(config, arch, hardware, phase, memory, usage)
    advice = "no similar layout is expected to fit; use more nodes (megarl plan), or lower the token limits"
    if changes:
        advice = f"the nearest layout that should fit: {pasted(changes)}"
    return RehearsalFailed(
        f"out of {memory} memory in phase {phase}, with {used:.3g} GiB in use and {planned:.3g} planned\n"
        f"{redacted(error.splitlines()[0])}\n{advice}"
    )


@contextmanager
def launch_explained(config: Config) -> Iterator[None]:
    """Speak for a rank of megarl's launcher that was killed, and leave out the advice to resume."""
    try:
        yield
    except RunFailed as error:
        file = Path(config.run.dir) / PHASE
        phase = file.is_file() and file.read_text() or "start"
        if error.was_killed and had_oom_kill():
            raise out_of_memory(config, phase, "host", PhaseUsage(host=memory_limit() / GIB), error.failure) from None
        raise RehearsalFailed(error.failure + f" in phase {phase}" * error.was_killed) from None


def nearest_layout(
    config: Config, arch: Architecture, hardware: Hardware, phase: str, memory: Memory, usage: PhaseUsage
) -> Overrides | None:
    """Return the fewest changes with which the plan fits, and needs clearly less in this phase. Of the fastest of
    them, the mildest."""
    failed = PhasePlan(config, arch, hardware)
    limit = _need(failed, phase, memory) - MARGIN * (usage.gpu if memory == "GPU" else usage.host)
    # An update fails when the allocator has all that it can get, which may be far less than the update needs.
    tensors = usage.allocated * (1 - RESERVE) if (phase, memory) == ("update", "GPU") else math.inf
    options = list(_options(failed.config))
    for count in range(1, MOST_CHANGES + 1):
        found = []
        for chosen in itertools.combinations(options, count):
            changes = {key: value for option in chosen for key, value in option.items()}
            plan = _plan_with(config, changes, arch, hardware) if len(changes) == sum(map(len, chosen)) else None
            if not plan or plan.budget.learner + plan.budget.activations > tensors:
                continue
            if _need(plan, phase, memory) <= limit and _fits(plan, hardware):
                gpu = hardware.data_sheet or GPUS["h100"]
                seconds = compute_seconds(plan.config, arch, plan.budget, hardware.ranks, gpu)
                found.append((sum(seconds.values()), changes))
        if found:
            fastest = min(step for step, _ in found)
            return next(changes for step, changes in found if step <= AS_FAST * fastest)
    return None


def _options(config: Config) -> Iterator[Overrides]:
    """Yield changes that save memory and leave the algorithm as it is, the mildest first."""
    learner, rollout = config.learner, config.rollout
    least = config.least_micro_batch_tokens
    for tokens in dict.fromkeys([*(max(config.micro_batch_tokens // part, least) for part in (2, 4, 8)), least]):
        yield {"learner.micro_batch_tokens": tokens}
    yield {"run.checkpoint_format": PER_RANK}
    for less in (0.05, 0.1, 0.15, 0.2):
        yield {"rollout.gpu_memory_utilization": round(config.engine_share - less, 2)}
    yield from ({"learner.offload": what} for what in ("none", "optimizer", "all"))
    yield from ({"learner.recompute": what} for what in ("selective", "full"))
    for kind in ("tensor_model", "pipeline_model", "expert_model", "context"):
        yield from ({f"learner.{kind}_parallel_size": getattr(learner, f"{kind}_parallel_size") * n} for n in (2, 4))
    if rollout.engines % 2 == 0:
        yield {
            "rollout.tensor_parallel_size": 2 * rollout.tensor_parallel_size,
            "rollout.engines": rollout.engines // 2,
        }


def _plan_with(config: Config, changes: Overrides, arch: Architecture, hardware: Hardware) -> PhasePlan | None:
    """Return the plan of the changed config; None if a run would refuse it."""
    try:
        config = with_overrides(config, changes)
        node = hardware.gpus_per_node or hardware.ranks
        if max(config.learner.tensor_model_parallel_size, config.rollout.gpus_per_node) > node:
            return None
        config.learner.data_parallel_size(hardware.ranks)
        check_sizes(config, arch)
        check_training(arch, config)
        check_decode_context(config, arch, on_gpu=True)
        return PhasePlan(config, arch, hardware)
    except UserError:
        return None


def _figures(plan: PhasePlan, memory: Memory) -> dict[str, float]:
    return plan.gpu if memory == "GPU" and plan.gpu else plan.host


def _need(plan: PhasePlan, phase: str, memory: Memory) -> float:
    """On the host, any phase may overlap the writing of a checkpoint."""
    figures = _figures(plan, memory)
    if figures is plan.gpu or phase.startswith("checkpoint"):
        return figures[phase]
    return figures[phase] + figures["checkpoint"] - figures["rollout"]


def _fits(plan: PhasePlan, hardware: Hardware) -> bool:
    if max(plan.host.values()) > hardware.host_gib:
        return False
    if plan.gpu and plan.config.rollout.placement == "colocated":
        return refusal_of(plan.config, plan.budget) is None
    return max(plan.gpu.values(), default=0.0) <= hardware.gpu_gib * (1 - RESERVE)
