"""What vLLM needs to compute DeepSeek-V3's multi-head latent attention (MLA) as transformers and the learner do."""

from pathlib import Path
from typing import Any

import torch

from megarl.models.families import glm4_moe_lite
from megarl.models.families.deepseek_v3 import FAMILY, LATENT_EPS
from megarl.runtime.files import read_json
from megarl.runtime.libraries.patches import expect, patch

MODEL_TYPES = (FAMILY.model_type, *FAMILY.aliases, glm4_moe_lite.FAMILY.model_type)
VLLM_LAYERS = ("DeepseekV2MLAAttention", "DeepseekV2Attention", "Glm4MoeLiteMLAAttention", "Glm4MoeLiteAttention")


def latent_options(model: Path, on_gpu: bool) -> dict[str, Any]:
    """Return further arguments of vllm.LLM; none for a model without MLA."""
    if not (file := model / "config.json").is_file() or read_json(file).get("model_type") not in MODEL_TYPES:
        return {}
    # Part of the key of vLLM's compile cache, which may hold this model's graph with the uncorrected epsilon.
    options: dict[str, Any] = {"additional_config": {"latent_eps": LATENT_EPS}}
    # The backend for CPUs with AMX frees kv_b_proj after packing it, so no sync could refresh what it derives.
    return options if on_gpu else options | {"attention_backend": "CPU_MLA"}


def expect_latent_attention(options: dict[str, Any]) -> None:
    """Raise UserError if this engine has MLA, and the hook below would miss vLLM's layers."""
    if "latent_eps" in options.get("additional_config", ()):
        expect("RMSNorm.variance_epsilon")


def correct_latent_attention(layer: torch.nn.Module, name: str, part: Any) -> None:
    """A module registration hook for vLLM's workers: it corrects a layer while it is built, before it is compiled."""
    if type(layer).__name__ not in VLLM_LAYERS or not type(layer).__module__.startswith("vllm."):
        return
    if name in ("q_a_layernorm", "kv_a_layernorm"):
        patch(part, "RMSNorm.variance_epsilon", LATENT_EPS)  # vLLM takes rms_norm_eps: ten times this in Moonlight
    if name == "rotary_emb" and part.cos_sin_cache.is_cpu:
        # Of queries [T, heads, D], the CPU kernel rotates only one head.
        patch(part, "CustomOp._forward_method", part.forward_native)
