"""DeepSeek-V3 (arXiv 2412.19437), with R1, Moonlight and Kimi K2: multi-head latent attention (MLA), and experts that
are chosen from the best groups, beside shared ones."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from megarl.models.architecture import Architecture
from megarl.models.families import glm4_moe
from megarl.models.keys import Family
from megarl.models.layouts import AttentionShape, Layout, Weight
from megarl.types import UserError

LATENT_EPS = 1e-6  # of the latents' norms, in DeepSeek's code and transformers', whatever rms_norm_eps says
GROUP_SCORES = 2  # a group of experts ranks by the sum of so many best scores
CPU_SIZES = (512, 64)  # of the latent and the rotated key, which vLLM's decode kernel for CPUs is compiled for
SIZES = (
    "kv_lora_rank",
    "moe_intermediate_size",
    "n_group",
    "n_routed_experts",
    "n_shared_experts",
    "num_experts_per_tok",
    "qk_nope_head_dim",
    "qk_rope_head_dim",
    "routed_scaling_factor",
    "topk_group",
    "v_head_dim",
)


@dataclass(frozen=True)
class DeepseekV3(Architecture):
    """`head_dim` is that of queries and keys: features without positions, then `rotary_dim` rotated ones."""

    query_rank: int | None = None  # of the queries' latent; None: one matrix projects them
    kv_rank: int = 0  # of the latent that all heads' keys and values are projected from
    rotary_dim: int = 0  # all heads share these features of a key, which bypass the latent
    value_dim: int = 0
    expert_groups: tuple[int, int] | None = None  # how many there are, and how many a token may use; None: no limit

    @classmethod
    def read(cls, hf_config: Any, family: Family) -> dict[str, Any]:
        for key in (*SIZES, *["q_lora_rank"] * (hf_config.q_lora_rank is not None)):
            if not 0 < (getattr(hf_config, key) or 0) < math.inf:
                raise UserError(f"config.json: {key}={getattr(hf_config, key)} is not a number above 0")
        _check_rope(hf_config.rope_parameters)
        fields = super().read(hf_config, family)
        heads, head_dim = hf_config.num_attention_heads, hf_config.qk_nope_head_dim + hf_config.qk_rope_head_dim
        _require("num_key_value_heads", fields["num_query_groups"], heads, "num_attention_heads")
        _require("head_dim", hf_config.head_dim, hf_config.qk_rope_head_dim, "qk_rope_head_dim")
        _require("qk_head_dim", hf_config.qk_head_dim, head_dim, "qk_nope_head_dim + qk_rope_head_dim")
        _require("v_head_dim", hf_config.v_head_dim, min(hf_config.v_head_dim, head_dim), "up to the keys' size")
        return fields | dict(
            head_dim=head_dim,
            query_rank=hf_config.q_lora_rank,
            kv_rank=hf_config.kv_lora_rank,
            rotary_dim=hf_config.qk_rope_head_dim,
            value_dim=hf_config.v_head_dim,
            expert_groups=_expert_groups(hf_config),
        )

    def attention_weights(self, layer: int, fused_norms: bool) -> list[Weight]:
        hidden, heads = self.hidden_size, self.num_attention_heads
        queries = heads * self.head_dim
        keys_and_values = heads * (self.head_dim - self.rotary_dim + self.value_dim)
        rows = [Weight.of("linear_q_proj.weight", {"q_proj.weight": (queries, hidden)}, Layout.COLUMN)]
        if self.query_rank:
            rows = [
                Weight.of("linear_q_down_proj.weight", {"q_a_proj.weight": (self.query_rank, hidden)}),
                Weight.of("q_layernorm.weight", {"q_a_layernorm.weight": (self.query_rank,)}),
                Weight.of("linear_q_up_proj.weight", {"q_b_proj.weight": (queries, self.query_rank)}, Layout.COLUMN),
            ]
        rows += [
            Weight.of("linear_kv_down_proj.weight", {"kv_a_proj_with_mqa.weight": (self.cached_dim, hidden)}),
            Weight.of("kv_layernorm.weight", {"kv_a_layernorm.weight": (self.kv_rank,)}),
            Weight.of("linear_kv_up_proj.weight", {"kv_b_proj.weight": (keys_and_values, self.kv_rank)}, Layout.COLUMN),
            Weight.of("linear_proj.weight", {"o_proj.weight": (hidden, heads * self.value_dim)}, Layout.ROW),
        ]
        norm = self.norm("input_layernorm.weight", "input_layernorm")  # never fused: two layers read its output
        return [norm, *(row.under("self_attention.", "self_attn.") for row in rows)]

    @property
    def cached_dim(self) -> int:
        """The features that an engine caches of a token in a layer."""
        return self.kv_rank + self.rotary_dim

    def sharded_sizes(self) -> dict[str, int]:
        sizes = super().sharded_sizes()
        del sizes["key-value heads"]
        return sizes | {"latent features": math.gcd(self.cached_dim, self.query_rank or 0)}  # as Megatron builds them

    def _pair_products(self, shape: AttentionShape) -> int:
        return self.num_attention_heads * (self.head_dim + self.value_dim)

    @property
    def cached_heads(self) -> int:
        """All heads share the latent."""
        return 1

    @property
    def decoded_query_dim(self) -> int:
        """A decode step projects the queries into the latent's space."""
        return self.cached_dim

    def cached_numbers(self, tensor_parallel_size: int) -> float:
        """Without decode context parallelism, every worker caches the whole latent."""
        return self.num_layers * self.cached_dim

    def layer_activations(self, layer: int, local: bool) -> tuple[int, int]:
        """Megatron pads packed values to the size of keys, so the projection keeps a copy of the attention output."""
        attention, mlp = super().layer_activations(layer, local)
        latents = (2 + local) * (self.kv_rank + (self.query_rank or 0))  # around their norms
        return attention + latents + self.num_attention_heads * (self.value_dim - local * self.head_dim), mlp


def _require(key: str, value: int, wanted: int, meaning: str) -> None:
    if value != wanted:
        raise UserError(f"config.json: this MLA model's {key}={value} is not supported; only {meaning} ({wanted})")


def _check_rope(parameters: Mapping[str, Any]) -> None:
    """Raise UserError for rotary parameters that vLLM and transformers read differently."""
    kind = parameters.get("rope_type", "default")
    if kind not in ("default", "yarn"):
        raise UserError(
            f"config.json: vLLM treats this model's rope_type={kind} as yarn; only default or yarn is supported"
        )
    scales = [parameters.get(key) for key in ("mscale", "mscale_all_dim") if key in parameters]
    both = len(scales) == 2 and all(isinstance(x, int | float) and 0 < x < math.inf for x in scales)
    if (scales and not both) or "attention_factor" in parameters:
        raise UserError(
            "config.json: vLLM and transformers would scale this model's attention differently; give YaRN's mscale "
            "and mscale_all_dim, both above 0, or neither, and no attention_factor"
        )


def _expert_groups(hf_config: Any) -> tuple[int, int] | None:
    """Raise UserError for routing that Megatron would compute otherwise: it doesn't normalise a single expert's weight,
    and ranks a group by num_experts_per_tok / topk_group scores."""
    count, chosen = hf_config.n_routed_experts, hf_config.num_experts_per_tok
    groups, used = hf_config.n_group, hf_config.topk_group
    if count % groups or used > groups or count // groups < GROUP_SCORES or not 1 < chosen <= used * count // groups:
        raise UserError(
            f"config.json: num_experts_per_tok={chosen} of n_routed_experts={count} in topk_group={used} of "
            f"n_group={groups} is not supported; each token needs two or more experts, from equal groups of two or "
            "more"
        )
    if used == groups:
        return None
    _require("num_experts_per_tok", chosen, GROUP_SCORES * used, f"{GROUP_SCORES} x topk_group")
    return groups, used


FAMILY = Family(
    "deepseek_v3",
    "DeepseekV3ForCausalLM",
    decoder=DeepseekV3,
    experts=glm4_moe.experts,
    read=(
        *SIZES,
        "first_k_dense_replace",
        "mscale",
        "mscale_all_dim",
        "num_mtp_layers",
        "num_nextn_predict_layers",
        "q_lora_rank",
        "qk_head_dim",
    ),
    silent=("aux_loss_alpha", "ep_size", "output_router_logits", "seq_aux"),
    fixed={
        "attention_bias": (False,),
        "moe_layer_freq": (1,),
        "norm_topk_prob": (True,),
        "rope_interleave": (True,),
        "scoring_func": ("sigmoid",),
        "topk_method": ("noaux_tc",),
    },
    implied={"scoring_func": "sigmoid", "topk_method": "noaux_tc"},
    aliases=("kimi_k2",),
    remote_classes=(
        "configuration_deepseek.DeepseekV3Config",
        "modeling_deepseek.DeepseekV3ForCausalLM",
        "modeling_deepseek.DeepseekV3Model",
    ),
)
