"""The buffers and temporaries through which weights travel from a rank to the engines."""

from megarl.config import Config
from megarl.models.architecture import Architecture
from megarl.planner.parameters import parameters, value_bytes
from megarl.runtime.memory import GIB

CHECKSUM_GIB = 0.15  # of temporaries, in a rank and in a worker each


def inbox_gib(config: Config, arch: Architecture) -> float:
    """Return the two buffers through which a rank hands weights to the workers on its GPU."""
    return 2 * _bucket_gib(config, arch)


def staging_gib(config: Config, arch: Architecture) -> float:
    """Return what else a sync takes while it runs. Of its two buckets, one is the outbox, one a slice on its way."""
    converted_bytes = _merged_bytes(config, arch) + _quantized_bytes(config, arch)
    return 2 * _bucket_gib(config, arch) + 2 * CHECKSUM_GIB + converted_bytes / GIB


def _bucket_gib(config: Config, arch: Architecture) -> float:
    model_bytes = parameters(arch).all * value_bytes(config)
    return min(config.rollout.bucket_mib * 2**20, model_bytes) / GIB


def _merged_bytes(config: Config, arch: Architecture) -> float:
    """Return the bytes with which a rank merges an adapter into the largest matrix, in float32."""
    if not config.learner.lora:
        return 0.0
    return 12 * _largest_dense_matrix(arch) / config.learner.tensor_model_parallel_size


def _quantized_bytes(config: Config, arch: Architecture) -> float:
    """Return the bytes with which a worker quantizes the largest matrix, or all experts of a layer."""
    if config.rollout.quantization == "none":
        return 0.0
    largest = _largest_dense_matrix(arch)
    if arch.experts:
        largest = max(largest, 3 * arch.experts.count * arch.experts.ffn_hidden_size * arch.hidden_size)
    return 3 * largest / config.rollout.tensor_parallel_size


def _largest_dense_matrix(arch: Architecture) -> int:
    mlp_outputs = [2 * arch.dense_features(layer) for layer in arch.layer_kinds]
    attention_outputs = [shape.features for shape in arch.attentions]
    return max([*mlp_outputs, *attention_outputs, 0]) * arch.hidden_size
