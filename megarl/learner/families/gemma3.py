"""Gemma 3 in Megatron: GELU, norm weights as offsets from 1, scaled embeddings, and norms behind attention and MLP."""

from __future__ import annotations

import math
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from megatron.core.models.gpt.gpt_model import GPTModel
from torch import Tensor

from megarl.config import LearnerConfig
from megarl.learner.families.builder import Builder
from megarl.learner.layers import RMSNorm


class Gemma3Builder(Builder):
    def fields(self, hf_config: Any, learner: LearnerConfig, with_transformer_engine: bool) -> dict[str, Any]:
        return {
            "activation_func": partial(F.gelu, approximate="tanh"),
            "layernorm_zero_centered_gamma": True,
            "softmax_scale": 1 / math.sqrt(hf_config.query_pre_attn_scalar),
        }

    def finish(self, model: GPTModel, device: torch.device) -> None:
        super().finish(model, device)
        config = model.config
        if model.pre_process:
            scale = torch.tensor(math.sqrt(config.hidden_size), dtype=config.params_dtype).item()  # rounded as a weight
            model.embedding.register_forward_hook(lambda _, __, output: output * scale)
        for layer in model.decoder.layers:
            for name in ("self_attention", "mlp"):
                norm = RMSNorm(config, config.hidden_size, config.layernorm_epsilon)
                layer.add_module(f"norm_behind_{name}", norm)
                layer.get_submodule(name).register_forward_hook(partial(_normed, norm))

    def compared_parts(self, hf_layer: Any) -> tuple[torch.nn.Module, torch.nn.Module]:
        return hf_layer.post_attention_layernorm, hf_layer.post_feedforward_layernorm


def _normed(norm: torch.nn.Module, _: Any, __: Any, output: tuple[Tensor, Any]) -> tuple[Tensor, Any]:
    return norm(output[0]), output[1]
