"""Decode context parallelism (DCP): the vLLM workers that share a key-value head each cache a part of its tokens.

Latent attention (MLA) has one such head, the latent. The weights are sharded as without DCP, and vLLM reports the
capacity of the whole cache.
"""

from megarl.config.sections import Config
from megarl.models.architecture import Architecture
from megarl.runtime.messages.terminal import note
from megarl.types import UserError


def decode_context_size(config: Config, arch: Architecture, on_gpu: bool = True) -> int:
    """Return the number of workers that a sequence's KV cache is sharded over; 1 where `check_decode_context` fails."""
    given, sizes = config.rollout.decode_context_parallel_size, _sizes(config, arch)
    if given == 1 or _obstacle(config, arch, on_gpu):
        return 1
    return sizes[-1] if given == "auto" else given if given in sizes else 1


def check_decode_context(config: Config, arch: Architecture, on_gpu: bool) -> None:
    """Raises UserError if the engines can't have the size that the config gives."""
    rollout, obstacle = config.rollout, _obstacle(config, arch, on_gpu)
    setting = f"rollout.decode_context_parallel_size={rollout.decode_context_parallel_size}"
    if rollout.decode_context_parallel_size == "auto" and obstacle and on_gpu and _sizes(config, arch)[-1] > 1:
        note(f"{setting} stays off, as it is not supported with {obstacle}", "rollout.decode_context_parallel_size")
    if rollout.decode_context_parallel_size in ("auto", decode_context_size(config, arch, on_gpu)):
        return
    if obstacle:
        raise UserError(f"{setting} is not supported with {obstacle}; use 1")
    raise UserError(
        f"{setting} must divide the GPUs of a node that share a key-value head, and this model caches "
        f"{arch.cached_heads} head(s) for rollout.tensor_parallel_size={rollout.tensor_parallel_size}; "
        f"use {_sizes(config, arch)[-1]}"
    )


def _sizes(config: Config, arch: Architecture) -> list[int]:
    """Groups are neighbouring workers. vLLM also accepts sizes whose groups straddle two heads."""
    copies = max(config.rollout.tensor_parallel_size // arch.cached_heads, 1)
    return [size for size in range(1, copies + 1) if copies % size == config.rollout.gpus_per_node % size == 0]


def _obstacle(config: Config, arch: Architecture, on_gpu: bool) -> str | None:
    rollout = config.rollout
    obstacles = {
        "engines on CPUs": not on_gpu,
        "sliding windows or linear attention": arch.global_layers < arch.num_layers,
        "model.precision=fp32": config.model.precision == "fp32",  # vLLM's Triton attention lacks DCP
        "rollout.routing_replay=true": rollout.routing_replay,  # vLLM refuses it
        # FlashAttention would get FP8 queries beside the bf16 keys of a step's own tokens.
        "rollout.kv_cache_dtype=fp8": rollout.kv_cache_dtype == "fp8",
        "rollout.drafter": rollout.drafter,  # it has key-value heads of its own, and DFlash never shards its cache
        "rollout.vllm.speculative_config": rollout.vllm.get("speculative_config"),  # unlike megarl's drafts, untested
    }
    return next((name for name, applies in obstacles.items() if applies), None)
