"""DeepSeek-V3 in Megatron: its multi-head latent attention, and group-limited routing."""

from typing import Any

import torch
from megatron.core.tensor_parallel import mappings
from megatron.core.tensor_parallel.layers import ColumnParallelLinear, RowParallelLinear
from megatron.core.transformer.enums import AttnMaskType
from megatron.core.transformer.multi_latent_attention import MLASelfAttention, MLASelfAttentionSubmodules
from megatron.core.transformer.spec_utils import ModuleSpec
from megatron.core.transformer.transformer_block import TransformerBlockSubmodules
from megatron.core.transformer.transformer_config import MLATransformerConfig, TransformerConfig
from torch import Tensor

from megarl.config import LearnerConfig
from megarl.learner.families.builder import Builder
from megarl.learner.megatron_patches import allow_latent_attention_without_transformer_engine
from megarl.learner.modules.layers import ReplicatedLinear, RMSNorm, RotaryAttention
from megarl.learner.modules.packed import PackedSequences
from megarl.models.families.deepseek_v3 import LATENT_EPS, DeepseekV3
from megarl.ops.implementation import uses_transformer_engine
from megarl.ops.transfer import upload
from megarl.runtime.libraries.patches import expect
from megarl.types import UserError

PROJECTIONS = ("linear_q_proj", "linear_q_down_proj", "linear_q_up_proj", "linear_kv_down_proj", "linear_kv_up_proj")


class DeepseekV3Builder(Builder):
    config_class = MLATransformerConfig
    arch: DeepseekV3

    def check(self, learner: LearnerConfig, dtype: torch.dtype) -> None:
        if "mla_up_proj" in str(learner.megatron.get("recompute_modules")):
            raise UserError("learner.megatron.recompute_modules: mla_up_proj is not supported; use learner.recompute")
        if not learner.packing and uses_transformer_engine(dtype):
            raise UserError("learner.packing=false is not supported with MLA on Transformer Engine; use true")

    def fields(self, hf_config: Any, learner: LearnerConfig, with_transformer_engine: bool) -> dict[str, Any]:
        arch, rope = self.arch, hf_config.rope_parameters
        groups, used = arch.expert_groups or (None, None)
        return {
            "q_lora_rank": arch.query_rank,
            "kv_lora_rank": arch.kv_rank,
            "qk_head_dim": arch.head_dim - arch.rotary_dim,
            "qk_pos_emb_head_dim": arch.rotary_dim,
            "v_head_dim": arch.value_dim,
            "rope_type": "rope",  # LatentAttention rotates, by transformers' frequencies
            "apply_rope_fusion": False,
            "softmax_scale": None,  # Megatron's MLA derives it from the next two
            "rotary_scaling_factor": rope["factor"] if rope["rope_type"] == "yarn" else 1.0,
            "mscale_all_dim": rope.get("mscale_all_dim", 0.0),
            "moe_router_num_groups": groups,
            "moe_router_group_topk": used,
        }

    def block_spec(self, config: TransformerConfig, virtual_stage: int | None) -> TransformerBlockSubmodules:
        block = super().block_spec(config, virtual_stage)
        for layer in (spec.submodules for spec in block.layer_specs):
            if config.with_transformer_engine:
                parts = layer.self_attention.submodules
                parts.q_layernorm = parts.kv_layernorm = block.layer_norm
            else:
                parts = MLASelfAttentionSubmodules(
                    **dict.fromkeys(PROJECTIONS, ColumnParallelLinear),
                    q_layernorm=RMSNorm,
                    kv_layernorm=RMSNorm,
                    core_attention=RotaryAttention,
                    linear_proj=RowParallelLinear,
                )
                del layer.sharded_state_dict_keys_map["input_layernorm."]  # Transformer Engine doesn't fuse it either
            layer.self_attention = ModuleSpec(LatentAttention, {"attn_mask_type": AttnMaskType.causal}, parts)
        return block

    def model_options(self, config: TransformerConfig) -> dict[str, Any]:
        return {"position_embedding_type": "none"}


class LatentAttention(MLASelfAttention):
    """Megatron's MLA, with RoPE by each token's own position: Megatron's restarts at every packed segment, which is
    wrong behind a shared prompt, and waits for the device in every layer."""

    def __init__(self, config: MLATransformerConfig, *args: Any, **kwargs: Any) -> None:
        expect("MLASelfAttention._resolve_qk_norm_config", "MLASelfAttention.get_query_key_value_tensors")
        allow_latent_attention_without_transformer_engine()
        super().__init__(config, *args, **kwargs)
        del self.rotary_pos_emb
        self.inv_freq = config.rotary_inv_freq  # f32[rotary_dim / 2]
        if config.with_transformer_engine:
            return
        self.core_attention.inv_freq = self.inv_freq[:0]
        # Megatron's own layers shard the down projections, and then lose other ranks' gradients of the shared key.
        self.linear_kv_down_proj = ReplicatedLinear(config, config.kv_lora_rank + config.qk_pos_emb_head_dim)
        if config.q_lora_rank:
            self.linear_q_down_proj = ReplicatedLinear(config, config.q_lora_rank)

    def _resolve_qk_norm_config(self, submodules: MLASelfAttentionSubmodules) -> dict[str, Any]:
        """Build the norms apart, with their own epsilon. Megatron would also norm queries that have no latent."""

        def norm(config: MLATransformerConfig, hidden_size: int, eps: float) -> torch.nn.Module:
            return submodules.kv_layernorm(config=config, hidden_size=hidden_size, eps=LATENT_EPS)

        return {name: getattr(submodules, name) for name in PROJECTIONS} | {"q_layernorm": norm, "kv_layernorm": norm}

    def get_query_key_value_tensors(
        self, hidden: Tensor, _: None, __: None, packed: PackedSequences | None, **___: Any
    ) -> tuple[Tensor, ...]:
        """hidden [S or S/tp, B, H] -> query, key and value [S, B, n/tp, D], without B if packed; and their latents."""
        config = self.config
        queries = self.linear_q_down_proj(hidden)[0] if config.q_lora_rank else hidden  # neither layer is sharded
        both, _ = self.linear_kv_down_proj(hidden)
        if config.q_lora_rank:
            queries = self.q_layernorm(queries)
        latent, shared_key = both.split([config.kv_lora_rank, config.qk_pos_emb_head_dim], dim=-1)
        latent = self.kv_layernorm(latent.contiguous())
        gather, copy = mappings.gather_from_sequence_parallel_region, mappings.copy_to_tensor_model_parallel_region
        shared_key = (gather if config.sequence_parallel else copy)(shared_key)  # both sum all heads' gradients
        return *self._up_projection(packed, queries, latent, shared_key), queries, latent

    def _up_projection(
        self, packed: PackedSequences | None, queries: Tensor, latent: Tensor, shared_key: Tensor
    ) -> tuple[Tensor, ...]:
        config, heads = self.config, self.num_attention_heads_per_partition
        query, _ = (self.linear_q_up_proj if config.q_lora_rank else self.linear_q_proj)(queries)
        both, _ = self.linear_kv_up_proj(latent)
        query, rotated = query.unflatten(-1, (heads, -1)).split([config.qk_head_dim, config.qk_pos_emb_head_dim], -1)
        key, value = both.unflatten(-1, (heads, -1)).split([config.qk_head_dim, config.v_head_dim], -1)
        self.inv_freq = upload(self.inv_freq, query.device)
        angles = self._positions(packed, query)[:, None, None, None].float() * self.inv_freq
        cos, sin = ((f(angles) * config.rotary_scale).to(query.dtype) for f in (torch.cos, torch.sin))
        query = torch.cat([query, _rotate_pairs(rotated, cos, sin)], -1)
        key = torch.cat([key, _rotate_pairs(shared_key.unsqueeze(2), cos, sin).expand(-1, -1, heads, -1)], -1)
        return tuple(x if packed is None else x.squeeze(1) for x in (query, key, value.contiguous()))

    def _positions(self, packed: PackedSequences | None, query: Tensor) -> Tensor:
        """Return i64[S]: the positions of this context-parallel rank's tokens."""
        if packed is None:
            return torch.arange(len(query), device=query.device)
        group = self.pg_collection.cp
        if group.size() == 1:
            return packed.positions
        return packed.positions[packed.context_parallel_order.chunk(group.size())[group.rank()]]


def _rotate_pairs(x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    """Apply interleaved RoPE. The result has all first features of the pairs first, in queries and keys alike."""
    first, second = x[..., 0::2], x[..., 1::2]
    return torch.cat([first * cos - second * sin, second * cos + first * sin], -1)
