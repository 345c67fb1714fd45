"""Gemma 3 in Megatron: GELU, norm weights as offsets from 1, and scaled embeddings."""

import math
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from megatron.core.models.gpt.gpt_model import GPTModel
from megatron.core.transformer.transformer_config import TransformerConfig

from megarl.config import LearnerConfig
from megarl.learner.families.builder import Builder


@dataclass
class TanhGeluConfig(TransformerConfig):
    def __post_init__(self) -> None:
        """Gemma has GELU's tanh approximation. Megatron fuses only F.gelu, and approximates it only when fused."""
        assert not self.use_te_activation_func, "the activation is Megatron's own"
        self.activation_func = F.gelu if self.bias_activation_fusion else partial(F.gelu, approximate="tanh")
        super().__post_init__()


class Gemma3Builder(Builder):
    config_class = TanhGeluConfig

    def fields(self, hf_config: Any, learner: LearnerConfig, with_transformer_engine: bool) -> dict[str, Any]:
        return {
            "layernorm_zero_centered_gamma": True,
            "softmax_scale": 1 / math.sqrt(hf_config.query_pre_attn_scalar),
        }

    def finish(self, model: GPTModel, device: torch.device) -> None:
        super().finish(model, device)
        if model.pre_process:
            model.embedding.register_forward_hook(_scaled_embedding)


def _scaled_embedding(embedding: Any, _: Any, output: torch.Tensor) -> torch.Tensor:
    """transformers rounds the scale as it does the weights."""
    scale = torch.tensor(math.sqrt(output.size(-1)), dtype=embedding.word_embeddings.weight.dtype)
    return output * scale.item()
