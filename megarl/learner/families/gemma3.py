"""Gemma 3 in Megatron: GELU, norm weights as offsets from 1, scaled embeddings, and norms behind attention and MLP."""

import math
from copy import copy
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from megatron.core.models.gpt.gpt_model import GPTModel
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor

from megarl.config import LearnerConfig
from megarl.learner.families.builder import Builder
from megarl.learner.modules.layers import RMSNorm
from megarl.runtime.libraries.patches import patch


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
        config, norm_class = model.config, RMSNorm
        if config.with_transformer_engine:
            from megatron.core.extensions.transformer_engine import TENorm

            norm_class = TENorm
            _rotate_windows_apart(model, device)
        if model.pre_process:
            model.embedding.register_forward_hook(_scaled_embedding)
        for layer in model.decoder.layers:
            for name in ("self_attention", "mlp"):
                norm = norm_class(config, config.hidden_size, config.layernorm_epsilon)
                layer.add_module(f"norm_behind_{name}", norm)
                layer.get_submodule(name).register_forward_hook(partial(_normed, norm))

    def compared_parts(self, hf_layer: Any) -> tuple[torch.nn.Module, torch.nn.Module]:
        return hf_layer.post_attention_layernorm, hf_layer.post_feedforward_layernorm


def _scaled_embedding(embedding: Any, _: Any, output: torch.Tensor) -> torch.Tensor:
    """transformers rounds the scale as it does the weights."""
    scale = torch.tensor(math.sqrt(output.size(-1)), dtype=embedding.word_embeddings.weight.dtype)
    return output * scale.item()


def _rotate_windows_apart(model: GPTModel, device: torch.device) -> None:
    """Give the layers with a window their own rotary angles; Megatron hands one table to all layers."""
    config = model.config
    if config.rotary_inv_freq_of_windows is None:
        return
    rotary = copy(model.rotary_pos_emb)
    patch(rotary, "RotaryEmbedding.inv_freq", config.rotary_inv_freq_of_windows.to(device))

    def own_angles(_: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, ...]:
        return args, kwargs | {"rotary_pos_emb": rotary(len(kwargs["rotary_pos_emb"]))}

    for layer in model.decoder.layers:
        if config.window_attn_skip_freq[layer.layer_number - 1]:  # first: a shared prompt's hook picks from the table
            layer.self_attention.register_forward_pre_hook(own_angles, with_kwargs=True, prepend=True)


def _normed(norm: torch.nn.Module, _: Any, __: Any, output: tuple[Tensor, Any]) -> tuple[Tensor, Any]:
    return norm(output[0]), output[1]
