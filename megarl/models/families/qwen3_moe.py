"""Qwen3 with experts in the place of every layer's MLP (30B-A3B, 235B-A22B)."""

from typing import Any

from megarl.models.keys import Experts, Family


def experts(hf_config: Any) -> Experts:
    return Experts(
        count=hf_config.num_experts,
        per_token=hf_config.num_experts_per_tok,
        ffn_hidden_size=hf_config.moe_intermediate_size,
        normalised=hf_config.norm_topk_prob,
    )


FAMILY = Family(
    "qwen3_moe",
    "Qwen3MoeForCausalLM",
    qk_norm=True,
    experts=experts,
    read=("num_experts", "num_local_experts", "num_experts_per_tok", "moe_intermediate_size", "norm_topk_prob"),
    silent=("router_aux_loss_coef", "output_router_logits"),  # used only in pre-training
    fixed={
        "attention_bias": (False, None),
        "mlp_bias": (False, None),
        "decoder_sparse_step": (1,),
        "mlp_only_layers": ([], None),
    },
)
