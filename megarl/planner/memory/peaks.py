"""What a GPU holds in all, during an update and while engines generate."""

from megarl.config import Config
from megarl.planner.memory.allowances import PROCESS_GIB, SLEEPING_GIB
from megarl.planner.memory.record import Budget


def of_update(config: Config, memory: Budget) -> float:
    """Return the GiB of a GPU that an update takes, with estimated activations and NCCL buffers."""
    learner = memory.learner + memory.activations + memory.nccl + memory.inbox
    return learner + _engine_during_update(config, memory) + 2 * PROCESS_GIB


def of_rollout(config: Config, memory: Budget) -> float:
    """Return the GiB of a GPU that are taken while engines generate, with estimated NCCL buffers.

    Engines size their KV cache before the learner exists, and its communicators appear during the first step: if this
    is too much, the engines fail to wake after that step.
    """
    learner = learner_during_rollout(config, memory) + memory.nccl + memory.inbox
    engines = (memory.engine + memory.engine_nccl) * memory.engines
    return learner + engines + of_processes(memory)


def learner_during_rollout(config: Config, memory: Budget) -> float:
    """Return the GiB of the learner's state that stay on the GPU while engines generate."""
    return memory.resting(config.learner.offload) if config.engines_sleep else memory.learner


def of_processes(memory: Budget) -> float:
    """Return the GiB that CUDA takes for the rank and for the engines' workers."""
    return PROCESS_GIB * (1 + memory.engines)


def _engine_during_update(config: Config, memory: Budget) -> float:
    if config.rollout.placement != "colocated":
        return 0.0
    kept = SLEEPING_GIB if config.engines_sleep else memory.engine
    return kept + memory.engine_nccl
