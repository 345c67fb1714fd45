"""Granite 4.0's dense models: Granite in the class of the hybrid ones, with neither Mamba layers nor routed experts.

What is left of a layer's MoE is its shared MLP, whose files hold gate and up in one matrix.
"""

from dataclasses import dataclass
from typing import Any

from megarl.models.families.granite import FACTORS, Granite
from megarl.models.keys import Family, check_sizes
from megarl.models.layouts import Layout, Weight
from megarl.types import UserError

MAMBA_KEYS = (
    "mamba_chunk_size",
    "mamba_conv_bias",
    "mamba_d_conv",
    "mamba_d_head",
    "mamba_d_state",
    "mamba_expand",
    "mamba_n_groups",
    "mamba_n_heads",
    "mamba_proj_bias",
    "time_step_limit",
    "time_step_max",
    "time_step_min",
)
ROUTER_KEYS = ("num_experts_per_tok", "output_router_logits", "router_aux_loss_coef")


@dataclass(frozen=True)
class Granite4(Granite):
    mlp_module = "shared_mlp"

    @classmethod
    def read(cls, hf_config: Any, family: Family) -> dict[str, Any]:
        _check_is_dense(hf_config)
        check_sizes(hf_config, ["shared_intermediate_size"])
        return super().read(hf_config, family) | {"ffn_hidden_size": hf_config.shared_intermediate_size}

    def mlp_weights(self, megatron: str, hf: str, features: int) -> list[Weight]:
        layout = Layout(axis=0, sections=(features, features))
        gate_up = Weight.of("linear_fc1.weight", {"input_linear.weight": (2 * features, self.hidden_size)}, layout)
        down = Weight.of("linear_fc2.weight", {"output_linear.weight": (self.hidden_size, features)}, Layout.ROW)
        return [gate_up.under(megatron, hf), down.under(megatron, hf)]


def _check_is_dense(hf_config: Any) -> None:
    """Raises UserError for the other models of this class.

    It reads transformers' values and not the file's, because absent keys mean Mamba layers, experts and no RoPE.
    """
    causes = []
    if other_types := sorted({*hf_config.layer_types} - {"full_attention"}):
        kind = "Mamba" if "linear_attention" in other_types else other_types[0]
        causes.append(f'{kind} layers (layer_types is not all "attention")')
    if hf_config.num_local_experts != 0:
        causes.append("experts (num_local_experts is not 0)")
    if hf_config.position_embedding_type != "rope":
        causes.append('no RoPE (position_embedding_type is not "rope")')
    if causes:
        raise UserError(
            f"config.json: this granitemoehybrid model has {', '.join(causes)}; only Granite 4.0's dense models are "
            "supported (micro, 1b and 350m, without -h-)"
        )


FAMILY = Family(
    "granitemoehybrid",
    "GraniteMoeHybridForCausalLM",
    own_head_dim=False,
    decoder=Granite4,
    layer_types=(),  # checked by `Granite4.read`, after transformers has renamed them
    read=(*FACTORS, "num_local_experts", "position_embedding_type", "shared_intermediate_size"),
    silent=("init_method", *MAMBA_KEYS, *ROUTER_KEYS),
    fixed={"attention_bias": (False, None), "normalization_function": ("rmsnorm",), "sliding_window": (None,)},
)
