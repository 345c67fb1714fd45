"""Refuse a budget that can't work, with its sum and the settings that would help."""

import math

from megarl.config import Config
from megarl.planner.memory.allowances import ENGINE_GIB, PROCESS_GIB
from megarl.planner.memory.peaks import learner_during_rollout, of_processes
from megarl.planner.memory.record import Budget
from megarl.types import UserError


def check_budget(config: Config, memory: Budget, gpus: float = math.inf) -> None:
    """Raise UserError if colocated engines and learner can't share this GPU, one of `gpus`; the message has the sum."""
    _check_engine_share(config, memory, gpus)
    _check_learner_state(config, memory, gpus)
    _check_rollout(config, memory, gpus)


def lacks_state_blocks(config: Config, memory: Budget, overhead: float = 0.0) -> str | None:
    """Return one line if an engine's share, less its weights and this many GiB, has too few blocks for its slots."""
    cache = memory.engine - memory.engine_weights - overhead
    if not 0 < cache < memory.state_blocks:
        return None
    slots = config.max_sequences
    safe_cache = cache + overhead - ENGINE_GIB - memory.moe_workspace
    most_slots = max(int(slots * safe_cache / memory.state_blocks), 1)
    return (
        f"rollout.max_sequences={slots}: vLLM needs a block of recurrent state for each, {memory.state_blocks:.1f} GiB "
        f"of a GPU, and {_share_setting(config)} leaves its KV cache {cache:.1f}; use at most {most_slots}, or raise "
        "that share"
    )


def _check_engine_share(config: Config, memory: Budget, gpus: float) -> None:
    """An engine's share must hold its weights and one sequence of full length."""
    if memory.engine_weights + memory.longest > memory.engine:
        fixes = ", or ".join(["raise it", *_ways_to_shard_engines(config, gpus)])
        raise UserError(
            f"{_share_setting(config)} gives an engine {memory.engine:.1f} GiB of a GPU, but its weights take "
            f"{memory.engine_weights:.1f} and the KV cache of the longest response {memory.longest:.1f}; {fixes}"
        )


def _check_learner_state(config: Config, memory: Budget, gpus: float) -> None:
    """The learner's state must fit. So must the engines' weights, which wake for a sync, beside what it keeps then."""
    engine_weights = memory.engine_weights * memory.engines
    kept_during_sync = memory.weights if config.lends_memory else learner_during_rollout(config, memory)
    if max(memory.learner, kept_during_sync + engine_weights) + of_processes(memory) <= memory.total:
        return
    fixes = [_way_to_shard_learner(config, gpus)]
    if memory.weights + engine_weights + of_processes(memory) > memory.total:  # only sharding shrinks the weights
        fixes += _ways_to_shard_engines(config, gpus)
    else:
        fixes += _ways_to_shrink_state(config, memory)
    copies = f", fp8 copies of the weights ({memory.fp8:.1f})" if memory.fp8 else ""
    raise UserError(
        f"the learner's weights ({memory.weights:.1f} GiB), gradients ({memory.gradients:.1f}) and moments "
        f"({memory.moments:.1f}){copies} and the weights of {memory.engines} engine(s) ({engine_weights:.1f}) don't "
        f"fit a GPU of {memory.total:.1f} GiB; {', or '.join(fixes)}"
    )


def _check_rollout(config: Config, memory: Budget, gpus: float) -> None:
    """The engines' whole shares must fit beside what the learner hasn't offloaded."""
    learner = learner_during_rollout(config, memory)
    engines = memory.engine * memory.engines
    if learner + engines + of_processes(memory) <= memory.total:
        return
    fixes = []
    if memory.engines > 1:
        fixes.append("fewer rollout.engines")
    if config.engines_sleep and config.learner.offload != "all":
        fixes.append("learner.offload=all")
    if gpus > 1:
        fixes.append("more ranks to spread the learner over, or rollout.placement=disaggregated")
    else:
        fixes.append("more GPUs")
    raise UserError(
        f"{_share_setting(config)} for {memory.engines} engine(s) takes {engines:.1f} GiB of a GPU of "
        f"{memory.total:.1f} beside the learner's {learner:.1f}, and each process takes {PROCESS_GIB:g}; lower it, or "
        f"use {', '.join(fixes)}"
    )


def _way_to_shard_learner(config: Config, gpus: float) -> str:
    model_ranks = config.learner.tensor_model_parallel_size * config.learner.pipeline_model_parallel_size
    if model_ranks < gpus:
        return "raise learner.tensor_model_parallel_size or pipeline_model_parallel_size"
    return "use more GPUs"


def _ways_to_shard_engines(config: Config, gpus: float) -> list[str]:
    if config.rollout.tensor_parallel_size < gpus:
        return ["use fewer rollout.engines of a larger rollout.tensor_parallel_size"]
    return []


def _ways_to_shrink_state(config: Config, memory: Budget) -> list[str]:
    ways = []
    fits_alone = memory.learner + of_processes(memory) < memory.total
    if fits_alone and config.engines_sleep and not config.lends_memory:
        ways.append("use learner.offload=optimizer")
    if config.learner.lora is None:
        ways.append("train adapters (learner.lora.rank=32 optim.lr=1e-5)")
    return ways


def _share_setting(config: Config) -> str:
    return f"rollout.gpu_memory_utilization={config.engine_share:g}"
