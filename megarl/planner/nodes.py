"""How many GPUs a run takes, and how its ranks lie on the nodes."""

import math

from megarl.config import Config

NODE = 8  # GPUs per node


def gpus_of(config: Config, ranks: int) -> int:
    """Count the GPUs of a run with so many ranks, including those that its engines have to themselves."""
    rollout = config.rollout
    if rollout.placement == "colocated":
        return ranks
    return ranks + rollout.engines * rollout.tensor_parallel_size


def ranks_per_node(config: Config, ranks: int) -> int:
    """Count the ranks on the fullest node. Disaggregated engines take the same number of GPUs of every node."""
    if config.rollout.placement != "disaggregated":
        return min(ranks, NODE)
    nodes = math.ceil(gpus_of(config, ranks) / NODE)
    return math.ceil(ranks / nodes)
