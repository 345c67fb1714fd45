"""Qwen3.5 in Megatron: gated delta nets, gates on attention and on the shared expert, and zero-centred norms."""

from dataclasses import replace
from typing import Any

import torch
from megatron.core.ssm.gated_delta_net import HAVE_FLA, GatedDeltaNetSubmodules
from megatron.core.transformer.spec_utils import ModuleSpec
from megatron.core.transformer.transformer_block import TransformerBlockSubmodules
from megatron.core.transformer.transformer_config import TransformerConfig

from megarl.config import LearnerConfig
from megarl.learner.families.builder import Builder
from megarl.learner.modules.delta_net import DeltaNet, GatedNorm
from megarl.learner.modules.layers import layer_numbers, with_recurrent_mixer
from megarl.models.families.qwen3_5 import LINEAR_KEYS, Qwen3_5
from megarl.types import UserError


class Qwen3_5Builder(Builder):
    arch: Qwen3_5

    def check(self, learner: LearnerConfig, dtype: torch.dtype) -> None:
        if torch.cuda.is_available() and dtype is not torch.float32 and not HAVE_FLA:
            raise UserError(
                "this model's linear attention needs flash-linear-attention's kernels on a GPU, in a version that "
                "Megatron can import; pip install 'fla-core>=0.5.2,<0.6'"
            )

    def fields(self, hf_config: Any, learner: LearnerConfig, with_transformer_engine: bool) -> dict[str, Any]:
        return {key: getattr(self.arch, key) for key in LINEAR_KEYS} | {
            "linear_attention_freq": [*map(int, self.arch.linear)],  # a list makes Megatron store layers singly
            "attention_output_gate": True,
            "layernorm_zero_centered_gamma": True,
            "moe_shared_expert_gate": self.arch.experts is not None,
        }

    def block_spec(self, config: TransformerConfig, virtual_stage: int | None) -> TransformerBlockSubmodules:
        block = super().block_spec(config, virtual_stage)
        layers = zip(layer_numbers(config, virtual_stage), block.layer_specs, strict=True)
        return replace(
            block, layer_specs=[_with_delta_net(spec) if self.arch.linear[i] else spec for i, spec in layers]
        )

    def compared_parts(self, hf_layer: Any) -> tuple[torch.nn.Module, torch.nn.Module]:
        return getattr(hf_layer, "linear_attn", None) or hf_layer.self_attn, hf_layer.mlp


def _with_delta_net(layer: ModuleSpec) -> ModuleSpec:
    """Return a layer's spec with a delta net for its attention, made of the same kinds of linear layers."""
    attention = layer.submodules.self_attention.submodules
    parts = GatedDeltaNetSubmodules(in_proj=attention.linear_qkv, out_norm=GatedNorm, out_proj=attention.linear_proj)
    return with_recurrent_mixer(layer, ModuleSpec(DeltaNet, submodules=parts))
