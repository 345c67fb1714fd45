"""The buffers of NCCL and DeepEP, which lie outside of torch's allocator."""

from megarl.config import Config
from megarl.config.dispatcher import flex_backend
from megarl.models.architecture import Architecture
from megarl.planner.engines import engine_communicators
from megarl.planner.nodes import NODE

COMMUNICATOR_GIB = 1.0  # of each NCCL communicator; reports from A100s and H100s range from 0.5 to 1.6
# An all-to-all connects every pair of ranks, even for empty parts. Among 8 H100s that takes 3.06 GiB (nccl#1685).
PEER_GIB = 3.06 / 7  # for each other rank of the node
FLEX_GIB = 2.0  # an allowance for DeepEP's NVLink and RDMA buffers, which stay while the learner rests


def learner_nccl_gib(config: Config, arch: Architecture, ranks: int, gpus: int) -> float:
    """Return the buffers of a rank's communicators, of an all-to-all among all GPUs, and of the experts' dispatch."""
    return COMMUNICATOR_GIB * communicators(config, arch, ranks) + _all_to_all_gib(gpus) + _dispatch_gib(config, arch)


def engine_nccl_gib(config: Config, arch: Architecture) -> float:
    return COMMUNICATOR_GIB * engine_communicators(config, arch)


def sync_nccl_gib(config: Config, ranks: int) -> float:
    """Return the buffers with which a worker on a GPU of its own joins the weight sync's all-to-all."""
    if config.rollout.placement == "colocated":
        return 0.0
    workers = config.rollout.engines * config.rollout.tensor_parallel_size
    return COMMUNICATOR_GIB + _all_to_all_gib(ranks + workers)


def communicators(config: Config, arch: Architecture, ranks: int) -> int:
    """Count the NCCL groups of more than one rank that a rank uses in a step; each has buffers of its own."""
    learner = config.learner
    tp_size = learner.tensor_model_parallel_size
    pp_size = learner.pipeline_model_parallel_size
    group_sizes = {
        "all ranks": ranks,
        "gradient norm": ranks,
        "tensor": tp_size,
        "pipeline": pp_size,
        "context": learner.context_parallel_size,
        "data": ranks // (tp_size * pp_size),
    }
    if arch.tied_embeddings:
        group_sizes["embedding"] = pp_size
    if arch.experts:
        expert_shards = learner.expert_model_parallel_size * learner.expert_tp_size
        group_sizes |= {
            "expert": learner.expert_model_parallel_size,
            "expert tensor": learner.expert_tp_size,
            "expert and expert tensor": expert_shards,
            "expert data": ranks // (expert_shards * pp_size),
        }
        if arch.experts.biased:  # Megatron sums the token counts for the bias, even if it is frozen
            group_sizes["token counts"] = ranks // pp_size
    return sum(size > 1 for size in group_sizes.values())


def _all_to_all_gib(ranks: int, stride: int = 1) -> float:
    """Return the buffers of an all-to-all among so many ranks, which lie `stride` apart."""
    on_node = min(ranks, max(NODE // stride, 1))
    buffers = PEER_GIB * (on_node - 1)
    if ranks > on_node:  # all peers on other nodes share theirs
        buffers += COMMUNICATOR_GIB
    return buffers


def _dispatch_gib(config: Config, arch: Architecture) -> float:
    """Return the buffers through which tokens travel to their experts."""
    learner = config.learner
    if not arch.experts:
        return 0.0
    if flex_backend(learner):
        return FLEX_GIB
    return _all_to_all_gib(learner.expert_model_parallel_size, learner.expert_tp_size)
