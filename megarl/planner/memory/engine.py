"""The weights on each GPU of an engine: the policy's, its served adapters' and a drafter's."""

from megarl.config import Config
from megarl.config.drafts import drafter_of, uses_head
from megarl.models.adapters import RANKS
from megarl.models.architecture import Architecture
from megarl.models.mtp import head_parameters
from megarl.models.vision import encoder_parameters
from megarl.planner.engines import engine_copies
from megarl.planner.parameters import adapters_of, expert_adapters, layer_parameters, parameters, value_bytes
from megarl.runtime.memory import GIB


def engine_weights_gib(config: Config, arch: Architecture) -> float:
    return _policy_gib(config, arch) + _served_adapters_gib(config, arch) + drafter_gib(config)


def _policy_gib(config: Config, arch: Architecture) -> float:
    workers = config.rollout.tensor_parallel_size
    held = parameters(arch).all + engine_copies(arch, workers)
    if config.data.images:  # the learner's encoder is on the host
        held += encoder_parameters(config.model.path)
    if uses_head(config):
        held += head_parameters(config.model.path)
    saved_bytes = (value_bytes(config) - 1) * _quantized_parameters(config, arch)
    return (held * value_bytes(config) - saved_bytes) / workers / GIB


def _quantized_parameters(config: Config, arch: Architecture) -> float:
    """Count the parameters that an engine holds in one byte each: those of the layers, without the ones in bf16."""
    if config.rollout.quantization == "none":
        return 0.0
    workers = config.rollout.tensor_parallel_size
    routers = workers * arch.expert_layers * arch.experts.count * arch.hidden_size if arch.experts else 0
    return layer_parameters(arch) + engine_copies(arch, workers) - routers - parameters(arch).unquantized


def _served_adapters_gib(config: Config, arch: Architecture) -> float:
    if not config.wants_served_adapters:
        return 0.0
    dense = adapters_of(config, arch).dense_per_rank(config.rollout.tensor_parallel_size)
    return (dense + _served_expert_adapters(config, arch)) * value_bytes(config) / GIB


def _served_expert_adapters(config: Config, arch: Architecture) -> float:
    """Count a worker's buffers for the experts' adapters. They have the largest rank, and an A for the gate."""
    lora = config.learner.lora
    if not lora or not lora.rank_of_experts:
        return 0.0
    workers = config.rollout.tensor_parallel_size
    buffer_rank = next((rank for rank in RANKS if rank >= max(lora.rank, lora.rank_of_experts)), 0)
    buffers = expert_adapters(arch, buffer_rank)
    replicas = 1 if config.rollout.expert_parallel else workers
    return (buffers.sharded_experts + 1.5 * buffers.replicated_experts * replicas) / workers


def drafter_gib(config: Config) -> float:
    """Return the GiB of the drafter's weights on each GPU of an engine. The host has a copy, to outlast a sleep."""
    drafter = drafter_of(config)
    if not drafter:
        return 0.0
    arch = drafter.arch
    workers = config.rollout.tensor_parallel_size
    vocabulary_rows = drafter.policy_sizes["vocab_size"] + arch.vocab_size  # of its embedding and its output layer
    sharded = layer_parameters(arch) + engine_copies(arch, workers)
    replicated: float = drafter.input_features * arch.hidden_size + vocabulary_rows * drafter.markov_rank
    if not drafter.shares_embeddings:
        sharded += vocabulary_rows * arch.hidden_size
    if drafter.block:  # vLLM has the key and value projections once more, fused
        replicated += arch.hidden_size * (arch.cached_numbers(workers) + arch.windowed_numbers(workers))
    else:  # the first layer's attention reads the embedding too
        sharded += (arch.num_attention_heads + 2 * arch.num_query_groups) * arch.head_dim * arch.hidden_size
    return (sharded / workers + replicated) * value_bytes(config) / GIB
