"""GLM-4.7-Flash: DeepSeek-V3's multi-head latent attention (MLA) with the experts of GLM-4.5."""

from typing import Any

from megarl.models.families import deepseek_v3, glm4_moe
from megarl.models.keys import Experts, Family
from megarl.types import UserError

DENSE_LAYERS = 1  # transformers' default


def experts(hf_config: Any) -> Experts:
    """Raises UserError unless vLLM, which reads first_k_dense_replace, builds the layers that transformers builds."""
    first, kinds = getattr(hf_config, "first_k_dense_replace", DENSE_LAYERS), hf_config.mlp_layer_types
    layers = range(hf_config.num_hidden_layers)
    if not isinstance(first, int) or kinds != ["dense" if layer < first else "sparse" for layer in layers]:
        raise UserError(
            f"config.json: first_k_dense_replace={first} does not fit mlp_layer_types (by default one dense layer), so "
            "vLLM and transformers would build different models; list that many dense layers there, then sparse ones"
        )
    return glm4_moe.experts(hf_config, first)


FAMILY = Family(
    "glm4_moe_lite",
    "Glm4MoeLiteForCausalLM",
    decoder=deepseek_v3.DeepseekV3,
    experts=experts,
    read=(
        *deepseek_v3.SIZES,
        "first_k_dense_replace",
        "mlp_layer_types",
        "num_nextn_predict_layers",
        "q_lora_rank",
        "qk_head_dim",
    ),
    silent=("output_router_logits",),
    fixed={**deepseek_v3.FAMILY.fixed, "n_group": (1,), "topk_group": (1,)},
    implied={"first_k_dense_replace": DENSE_LAYERS},
)
