"""The bytes that a token and a sequence take in the KV cache, on each GPU of an engine."""

from megarl.config import Config
from megarl.config.decode_context import decode_context_size
from megarl.config.drafts import drafter_of, most_drafts, uses_head
from megarl.models.architecture import Architecture
from megarl.planner.parameters import value_bytes

CACHE_BYTES = {"fp8": 1.0, "nvfp4": 1 / 2 + 1 / 16}  # of a value in a quantized KV cache, with its share of a scale


def cached_per_token(config: Config, arch: Architecture) -> float:
    """Return the bytes of a token's keys and values in the layers that see the whole sequence."""
    values = arch.cached_numbers(config.rollout.tensor_parallel_size) / decode_context_size(config, arch)
    if uses_head(config):  # the MTP head is one more such layer
        values *= 1 + 1 / arch.global_layers
    return values * _cached_value_bytes(config) + arch.index_bytes(value_bytes(config))


def cached_per_sequence(config: Config, arch: Architecture, tokens: float) -> float:
    """Return the bytes of a sequence of so many tokens, with its sliding windows and recurrent states."""
    workers = config.rollout.tensor_parallel_size
    windows = arch.windowed_numbers(workers) * min(tokens, arch.window or 0) * _cached_value_bytes(config)
    states = arch.state_bytes(value_bytes(config)) / workers
    return cached_per_token(config, arch) * tokens + windows + states


def held_per_sequence(config: Config, arch: Architecture, tokens: float) -> float:
    """`cached_per_sequence` with a drafter's own cache, and a recurrent state for each draft in case it's rejected."""
    draft_states = most_drafts(config) * arch.state_bytes(value_bytes(config)) / config.rollout.tensor_parallel_size
    held = cached_per_sequence(config, arch, tokens) + draft_states
    if drafter := drafter_of(config):
        held += cached_per_sequence(config, drafter.arch, tokens)
    return held


def _cached_value_bytes(config: Config) -> float:
    return CACHE_BYTES.get(config.rollout.kv_cache_dtype, value_bytes(config))
