"""A colocated GPU's memory in each phase of a run, by the arithmetic of memory/."""

from megarl.config import Config
from megarl.planner.memory import PROCESS_GIB, SLEEPING_GIB, Budget, of_rollout, of_update

CHECKPOINT_GIB = 1.0  # an allowance: saving copies shards to the host one at a time


def of_sync(config: Config, of: Budget) -> float:
    """Return the GiB of a GPU during a weight sync. Sleeping engines have woken only their weights and the MoE
    workspace by then, and the learner has offloaded all but its own weights."""
    if not config.engines_sleep:
        return of_rollout(config, of) + of.staging
    learner = of.resting("optimizer" if config.lends_memory else "none")
    engines = (SLEEPING_GIB + of.engine_nccl + of.engine_weights + of.moe_workspace + PROCESS_GIB) * of.engines
    return learner + of.nccl + of.inbox + of.staging + engines + PROCESS_GIB


def ledger(config: Config, of: Budget) -> dict[str, float]:
    """Return the GiB of each phase. A restarted engine takes the dead one's share, and its weights come in a sync like
    any other: while no engine on any GPU holds a KV cache."""
    sync, rollout, update = of_sync(config, of), of_rollout(config, of), of_update(config, of)
    return {
        "sync": sync,
        "rollout": rollout,
        "update": update,
        "checkpoint": update - of.activations + CHECKPOINT_GIB,
        "restart": max(sync, rollout),
    }
