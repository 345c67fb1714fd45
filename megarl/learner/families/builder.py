"""The steps of building a Megatron model that a family may change."""

from copy import copy
from dataclasses import replace
from typing import Any

import torch
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_decoder_block_spec
from megatron.core.models.gpt.gpt_model import GPTModel
from megatron.core.transformer.spec_utils import ModuleSpec
from megatron.core.transformer.transformer_block import TransformerBlockSubmodules
from megatron.core.transformer.transformer_config import TransformerConfig

from megarl.config import LearnerConfig
from megarl.learner.modules.layers import local_block_spec
from megarl.learner.modules.multipliers import scale_embeddings_and_logits, scale_queries, with_scaled_branches
from megarl.learner.modules.norms import add_norms_behind, with_norms_of_all_heads, without_norms_before
from megarl.learner.modules.shared_prompts import support_shared_prompts
from megarl.models.architecture import Architecture
from megarl.runtime.libraries.patches import patch


class Builder:
    """Builds the decoder that an `Architecture` describes. learner/model.py calls the public methods in this order."""

    config_class: type[TransformerConfig] = TransformerConfig

    def __init__(self, arch: Architecture) -> None:
        self.arch = arch

    def check(self, learner: LearnerConfig, dtype: torch.dtype) -> None:
        """Raise UserError, before a run starts, for options with which this family can't be trained here."""

    def fields(self, hf_config: Any, learner: LearnerConfig, with_transformer_engine: bool) -> dict[str, Any]:
        """Return the fields of `config_class` that differ from the common decoder's."""
        return {}

    def block_spec(self, config: TransformerConfig, virtual_stage: int | None) -> TransformerBlockSubmodules:
        """Return the spec of a chunk's layers. With Transformer Engine, layers of one kind share one spec object."""
        if config.with_transformer_engine:
            block = get_gpt_decoder_block_spec(config, use_transformer_engine=True, vp_stage=virtual_stage)
        else:
            block = local_block_spec(config, virtual_stage)
        return replace(block, layer_specs=[self._with_traits(layer, config) for layer in block.layer_specs])

    def _with_traits(self, layer: ModuleSpec, config: TransformerConfig) -> ModuleSpec:
        if not self.arch.norms_before:
            layer = without_norms_before(layer, config)
        if self.arch.norms_all_heads:
            layer = with_norms_of_all_heads(layer, config)
        if self.arch.multipliers.residual != 1:
            layer = with_scaled_branches(layer, self.arch.multipliers.residual)
        return layer

    def model_options(self, config: TransformerConfig) -> dict[str, Any]:
        """Return further arguments of GPTModel. megarl's own attention applies RoPE itself."""
        return {"position_embedding_type": "rope" if config.with_transformer_engine else "none"}

    def finish(self, model: GPTModel, device: torch.device) -> None:
        """Change a built chunk, before it is moved to its device and dtype."""
        if hasattr(model, "rotary_pos_emb"):
            patch(model.rotary_pos_emb, "RotaryEmbedding.inv_freq", model.config.rotary_inv_freq.to(device))
            _rotate_windows_apart(model, device)
        if model.config.with_transformer_engine:
            support_shared_prompts(model.decoder.layers)
        scale_embeddings_and_logits(model, self.arch.multipliers)
        config = model.config
        for layer in model.decoder.layers:
            if self.arch.norms_behind:
                add_norms_behind(layer, config)
            if self._has_scaled_queries(layer.layer_number - 1, config):
                rotated_features = 2 * len(config.rotary_inv_freq)
                scale_queries(layer.self_attention.core_attention, rotated_features, config.rotary_scale**2)

    def _has_scaled_queries(self, layer: int, config: TransformerConfig) -> bool:
        """Return whether a layer's queries must carry RoPE's factor, their own and that of the keys."""
        if not self.arch.scales_queries or config.rotary_scale == 1:
            return False
        if self.arch.without_rope and self.arch.without_rope[layer]:
            return False
        return config.rotary_inv_freq_of_windows is None or not self.arch.windowed[layer]

    def compared_parts(self, hf_layer: Any) -> tuple[torch.nn.Module | None, torch.nn.Module | None]:
        """Return the modules of a transformers layer whose outputs are those of Megatron's self_attention and mlp;
        None for a part that the layer lacks."""
        if self.arch.norms_behind:
            return hf_layer.post_attention_layernorm, hf_layer.post_feedforward_layernorm
        return hf_layer.self_attn, getattr(hf_layer, self.arch.mlp_module)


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
