"""Choose the sizes that a config leaves unset, from its workload and the memory of its GPUs.

The choice is arithmetic. learner/checks/memory_trial.py proves the micro-batch before a run's first step.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace

from megarl.config import Config
from megarl.config.combined import ALONE, USUAL_MICRO_BATCH_TOKENS, USUAL_SEQUENCES, USUAL_SHARE
from megarl.models.architecture import Architecture
from megarl.planner.engines import state_blocks_gib
from megarl.planner.ledger import of_sync
from megarl.planner.memory import (
    CACHED_SEQUENCES,
    ENGINE_GIB,
    PROCESS_GIB,
    RESERVE,
    SPARE_GIB,
    Budget,
    of_rollout,
    of_update,
)
from megarl.planner.parameters import parameters
from megarl.planner.step_time import Lengths, cached_responses, sampled_responses
from megarl.runtime.memory import GIB

MOST_SEQUENCES = 1024  # vLLM's own default on large GPUs
TOKEN_STEP = 1024  # a chosen micro-batch is a multiple of this, unless it is the least possible
SMALL_LAYER = 60e6  # a rank's parameters of a layer, below which launching its kernels takes a large part of its time
AWAKE_SHARE = 0.85  # of a GPU, that learner and engines may take together: neither can free memory for the other
NCCL_MARGIN = 1.3  # on its estimate: a cache can't shrink once the learner's communicators have appeared
KV_CACHE_BYTES = "kv_cache_memory_bytes"  # the argument of vLLM that replaces its measurement of the GPU

BudgetOf = Callable[[Config], Budget]


@dataclass(frozen=True)
class GpuSizes:
    """The values of the keys of these names: the config's own, or else the chosen ones."""

    micro_batch_tokens: int
    max_sequences: int
    gpu_memory_utilization: float
    sleep: bool
    kv_cache_bytes: int | None = None  # None: vLLM measures what its share leaves for the cache

    def applied_to(self, config: Config) -> Config:
        with_engines = self.applied_to_engines(config)
        return with_engines.with_settings(learner={"micro_batch_tokens": self.micro_batch_tokens})

    def applied_to_engines(self, config: Config) -> Config:
        cache = {KV_CACHE_BYTES: self.kv_cache_bytes} if self.kv_cache_bytes else {}
        rollout = {
            "max_sequences": self.max_sequences,
            "gpu_memory_utilization": self.gpu_memory_utilization,
            "sleep": self.sleep,
            "vllm": cache | config.rollout.vllm,
        }
        return config.with_settings(rollout=rollout)


def choose_sizes(config: Config, arch: Architecture, budget_of: BudgetOf, gpu_gib: float | None = None) -> GpuSizes:
    """Return the sizes for GPUs on which a config takes `budget_of` it.

    `gpu_gib` is a GPU's whole memory, if other programs leave the run only the budget's total.
    """
    sizes = _awake_sizes(config, arch, budget_of) or _fitted_sizes(config, arch, budget_of)
    if config.rollout.gpu_memory_utilization or not gpu_gib:
        return sizes
    available = budget_of(config).total / gpu_gib
    return replace(sizes, gpu_memory_utilization=round(sizes.gpu_memory_utilization * available, 3))


def fastest_micro_batch(config: Config, arch: Architecture) -> int:
    """Return the tokens beyond which a micro-batch gains little, or that hold a rank's whole update."""
    learner = config.learner
    layer = (parameters(arch).active - arch.vocab_size * arch.hidden_size) / arch.num_layers
    tokens = USUAL_MICRO_BATCH_TOKENS * learner.context_parallel_size
    if learner.pipeline_model_parallel_size > 1:  # a pipeline idles for a few micro-batches in each pass
        tokens //= 2
    elif layer / learner.tensor_model_parallel_size < SMALL_LAYER:
        tokens *= 2
    prompts = config.schedule.minibatch_prompts or config.schedule.prompts_per_step
    whole_update = prompts * config.max_group_size * config.max_trained_tokens
    return max(min(tokens, whole_update), smallest_micro_batch(config))


def smallest_micro_batch(config: Config) -> int:
    """Return the tokens that an unset learner.micro_batch_tokens has on any GPU, so that no sample depends on the GPU.

    An episode whose history is rewritten may take twice its budget, as far as the usual micro-batch has room.
    """
    if not config.has_episodes:
        return config.least_micro_batch_tokens
    return min(2 * config.least_micro_batch_tokens, config.micro_batch_tokens)


def _awake_sizes(config: Config, arch: Architecture, budget_of: BudgetOf) -> GpuSizes | None:
    """Return the sizes with which colocated engines needn't sleep, if the fastest of both sides fit together."""
    if config.rollout.placement != "colocated" or config.rollout.sleep or config.carries_over:
        return None
    if config.learner.offload != "none":
        return None
    tokens = config.learner.micro_batch_tokens or fastest_micro_batch(config, arch)
    sequences = config.rollout.max_sequences or _wanted_sequences(config)
    config = config.with_settings(learner={"micro_batch_tokens": tokens}, rollout={"max_sequences": sequences})
    of = budget_of(config)
    cache = _full_cache_gib(config, of)
    share = config.rollout.gpu_memory_utilization or _share_for(cache, of)
    sizes = GpuSizes(tokens, sequences, share, sleep=False)
    awake, of = sizes.applied_to(config), replace(of, engine=share * of.total)
    other_engines = (of.engines - 1) * of.engine
    if max(of_update(awake, of) + other_engines, of_sync(awake, of)) > AWAKE_SHARE * of.total:
        return None
    if config.rollout.gpu_memory_utilization or config.data.images:  # only vLLM knows what its vision encoder takes
        return sizes
    return replace(sizes, kv_cache_bytes=math.ceil(cache * GIB))


def _fitted_sizes(config: Config, arch: Architecture, budget_of: BudgetOf) -> GpuSizes:
    """Return the largest micro-batch that fits, and give the engines what they can use of the rest."""
    is_beside_learner = config.rollout.placement == "colocated" and not config.engines_sleep
    if is_beside_learner and not config.rollout.gpu_memory_utilization:
        config_for_learner = config.with_settings(rollout={"gpu_memory_utilization": USUAL_SHARE})
    else:
        config_for_learner = config
    tokens = config.learner.micro_batch_tokens or fitting_micro_batch(config_for_learner, arch, budget_of)
    config = config.with_settings(learner={"micro_batch_tokens": tokens})
    of = budget_of(config)
    share = config.rollout.gpu_memory_utilization or _fitting_share(config, of)
    sequences = config.rollout.max_sequences or _fitting_sequences(config, arch, replace(of, engine=share * of.total))
    return GpuSizes(tokens, sequences, share, config.engines_sleep)


def fitting_micro_batch(config: Config, arch: Architecture, budget_of: BudgetOf) -> int:
    """Return the fastest micro-batch that fits, or else the smallest. Memory is convex in the tokens."""

    def excess_gib(tokens: int) -> float:
        sized = config.with_settings(learner={"micro_batch_tokens": tokens})
        of = budget_of(sized)
        return of_update(sized, of) - of.total * (1 - RESERVE)

    smallest, fastest = smallest_micro_batch(config), fastest_micro_batch(config, arch)
    if fastest == smallest or (excess := excess_gib(fastest)) <= 0:
        return fastest
    spare = -excess_gib(smallest)
    if spare <= 0:
        return smallest
    tokens = smallest + (fastest - smallest) * spare / (spare + excess)
    return max(int(tokens) // TOKEN_STEP * TOKEN_STEP, smallest)


def largest_share(config: Config, of: Budget) -> float:
    """Return the share of a GPU that the learner leaves to each engine, in hundredths."""
    idle = replace(of, engine=0.0, nccl=NCCL_MARGIN * of.nccl)
    if config.rollout.placement != "colocated":
        room = of.total - SPARE_GIB - of.engine_nccl - of.sync_nccl - of.inbox - of.staging
    elif config.engines_sleep:
        room = (of.total - SPARE_GIB - of_rollout(config, idle)) / of.engines
    else:
        room = (of.total * (1 - RESERVE) - of_update(config, idle)) / of.engines
    return max(math.floor(min(room / of.total, ALONE) * 100) / 100, 0.05)


def _fitting_share(config: Config, of: Budget) -> float:
    """A sleeping engine maps its whole share in each step, so it gets no more than it can use."""
    if config.rollout.placement != "colocated":
        return largest_share(config, of)
    with_slots = config.with_settings(
        rollout={"max_sequences": config.rollout.max_sequences or _wanted_sequences(config)}
    )
    useful = _share_for(_full_cache_gib(with_slots, of), of)
    # Overheads are estimated generously. Where they would leave too little, only the learner's state counts.
    resting = of.resting(config.learner.offload) if config.engines_sleep else of.learner
    free = (of.total - resting - PROCESS_GIB * (1 + of.engines)) / of.engines
    least = min(_share_for(CACHED_SEQUENCES * of.longest, of), math.floor(100 * free / of.total) / 100, ALONE)
    return max(min(useful, largest_share(config, of)), least)


def _share_for(cache_gib: float, of: Budget) -> float:
    """Return the share of a GPU, in hundredths, that an engine takes with a KV cache of this size."""
    return math.ceil(100 * (of.engine_weights + ENGINE_GIB + of.moe_workspace + cache_gib) / of.total) / 100


def _full_cache_gib(config: Config, of: Budget) -> float:
    """Return the KV cache with which no request is ever preempted, and no waiting episode loses its prefix."""
    sequences = config.max_sequences
    if config.has_episodes:
        sequences = max(sequences, _responses_per_engine(config))
    # vLLM allocates whole blocks, and pads the pages of unlike layers to one size.
    return 1.25 * max(sequences, CACHED_SEQUENCES) * of.longest + of.state_blocks


def _responses_per_engine(config: Config) -> int:
    """Return the responses that an engine may be asked for at once."""
    at_once = config.schedule.prompts_per_step * config.max_group_size
    at_once = min(at_once, math.ceil(sampled_responses(config, Lengths.assumed(config))))
    return math.ceil(at_once * (1 + config.schedule.max_staleness) / config.rollout.engines)


def _wanted_sequences(config: Config) -> int:
    sequences = USUAL_SEQUENCES
    while sequences < min(_responses_per_engine(config), MOST_SEQUENCES):
        sequences *= 2
    return sequences


def _fitting_sequences(config: Config, arch: Architecture, of: Budget) -> int:
    """Return fewer slots than wanted, if the cache can't fill half of them or lacks a block of state for each."""
    cache_gib = of.engine - of.engine_weights - ENGINE_GIB - of.moe_workspace
    held = cached_responses(config, arch, of, Lengths.assumed(config))
    sequences = _wanted_sequences(config)
    while sequences > USUAL_SEQUENCES and held < sequences / 2:
        sequences //= 2
    width = 4 if config.model.precision == "fp32" else 2
    while sequences > CACHED_SEQUENCES:
        with_slots = config.with_settings(rollout={"max_sequences": sequences})
        if state_blocks_gib(with_slots, arch, width) <= max(cache_gib, 0):
            break
        sequences //= 2
    return sequences
