"""Qwen3.5 and 3.6 with experts in every layer, beside a gated one that all tokens share (35B-A3B and larger)."""

from dataclasses import replace
from typing import Any

from megarl.models.families import qwen3_5
from megarl.models.keys import Experts


def experts(hf_config: Any) -> Experts:
    return Experts(
        count=hf_config.num_experts,
        per_token=hf_config.num_experts_per_tok,
        ffn_hidden_size=hf_config.moe_intermediate_size,
        normalised=True,
        shared_ffn_hidden_size=hf_config.shared_expert_intermediate_size,
    )


DENSE = qwen3_5.FAMILY
FAMILY = replace(
    DENSE,
    model_type="qwen3_5_moe_text",
    architecture="Qwen3_5MoeForCausalLM",
    experts=experts,
    read=(
        *DENSE.read,
        "moe_intermediate_size",
        "num_experts",
        "num_experts_per_tok",
        "shared_expert_intermediate_size",
    ),
    silent=(*DENSE.silent, "output_router_logits", "router_aux_loss_coef"),
    fixed={**DENSE.fixed, "decoder_sparse_step": (1,), "norm_topk_prob": (True,)},
)
