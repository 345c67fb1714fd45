"""The steps of building a Megatron model that a family may change."""

from typing import Any

import torch
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_decoder_block_spec
from megatron.core.models.gpt.gpt_model import GPTModel
from megatron.core.transformer.transformer_block import TransformerBlockSubmodules
from megatron.core.transformer.transformer_config import TransformerConfig

from megarl.config import LearnerConfig
from megarl.learner.modules.layers import local_block_spec
from megarl.learner.modules.shared_prompts import support_shared_prompts
from megarl.models.architecture import Architecture
from megarl.runtime.libraries.patches import patch


class Builder:
    """Builds the common decoder. learner/model.py calls the methods in this order."""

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
            return get_gpt_decoder_block_spec(config, use_transformer_engine=True, vp_stage=virtual_stage)
        return local_block_spec(config, virtual_stage)

    def model_options(self, config: TransformerConfig) -> dict[str, Any]:
        """Return further arguments of GPTModel. megarl's own attention applies RoPE itself."""
        return {"position_embedding_type": "rope" if config.with_transformer_engine else "none"}

    def finish(self, model: GPTModel, device: torch.device) -> None:
        """Change a built chunk, before it is moved to its device and dtype."""
        if hasattr(model, "rotary_pos_emb"):
            patch(model.rotary_pos_emb, "RotaryEmbedding.inv_freq", model.config.rotary_inv_freq.to(device))
        if model.config.with_transformer_engine:
            support_shared_prompts(model.decoder.layers)

    def compared_parts(self, hf_layer: Any) -> tuple[torch.nn.Module | None, torch.nn.Module | None]:
        """Return the modules of a transformers layer whose outputs are those of Megatron's self_attention and mlp;
        None for a part that the layer lacks."""
        return hf_layer.self_attn, hf_layer.mlp
