"""GLM-4.5 and 4.6 with their Air: a few layers without experts, then experts beside one that all tokens share."""

from typing import Any

from megarl.models.keys import Experts, Family


def experts(hf_config: Any, first_layer: int | None = None) -> Experts:
    return Experts(
        count=hf_config.n_routed_experts,
        per_token=hf_config.num_experts_per_tok,
        ffn_hidden_size=hf_config.moe_intermediate_size,
        normalised=True,
        first_layer=hf_config.first_k_dense_replace if first_layer is None else first_layer,
        shared_ffn_hidden_size=hf_config.moe_intermediate_size * hf_config.n_shared_experts,
        biased=True,
        scale=hf_config.routed_scaling_factor,
    )


FAMILY = Family(
    "glm4_moe",
    "Glm4MoeForCausalLM",
    qkv_bias="attention_bias",
    qk_norm="use_qk_norm",
    experts=experts,
    read=(
        "attention_bias",
        "first_k_dense_replace",
        "moe_intermediate_size",
        "n_routed_experts",
        "n_shared_experts",
        "num_experts_per_tok",
        "num_nextn_predict_layers",
        "partial_rotary_factor",
        "routed_scaling_factor",
        "use_qk_norm",
    ),
    silent=("output_router_logits",),
    fixed={"n_group": (1,), "topk_group": (1,), "norm_topk_prob": (True,)},
)
