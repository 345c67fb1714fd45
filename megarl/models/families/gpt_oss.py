"""gpt-oss, in bf16: experts with clamped gates, heads with sinks, and a short window in every other layer."""

from dataclasses import dataclass
from typing import Any

from megarl.models.architecture import Architecture
from megarl.models.keys import Experts, Family
from megarl.models.layouts import Layout, ModelDims, Weight

CPU_FEATURES = 32  # vLLM pads other experts to a multiple of this, but not interleaved ones


class OutputBias(Layout):
    """The bias of an expert's row-parallel layer. vLLM adds it on one worker, before the all-reduce."""

    def engine_part(self, index: int, rank: int, size: int, arch: ModelDims) -> tuple[int, int] | None:
        return None if rank else (0, 1)


@dataclass(frozen=True)
class GptOss(Architecture):
    sinks: bool = True

    def attention_weights(self, layer: int, fused_norms: bool) -> list[Weight]:
        rows = [
            Weight.of("core_attention.softmax_offset", {"sinks": (self.num_attention_heads,)}, Layout.COLUMN),
            Weight.of("linear_proj.bias", {"o_proj.bias": (self.hidden_size,)}),
        ]
        return super().attention_weights(layer, fused_norms) + [r.under("self_attention.", "self_attn.") for r in rows]

    def moe_weights(self) -> list[Weight]:
        assert self.experts
        _, *experts = super().moe_weights()
        router = {"weight": (self.experts.count, self.hidden_size), "bias": (self.experts.count,)}
        return [Weight.of(f"mlp.router.{n}", {f"mlp.router.{n}": shape}) for n, shape in router.items()] + experts

    def expert_weights(self, megatron: str, hf: str) -> list[Weight]:
        assert self.experts
        hidden, features = self.hidden_size, self.experts.ffn_hidden_size
        rows = [
            Weight.of("linear_fc1.weight", {"gate_up_proj": (hidden, 2 * features)}, Layout.GATE_UP_BY_TURNS),
            Weight.of("linear_fc1.bias", {"gate_up_proj_bias": (2 * features,)}, Layout.GATE_UP_BY_TURNS),
            Weight.of("linear_fc2.weight", {"down_proj": (features, hidden)}, Layout.TRANSPOSED),
            Weight.of("linear_fc2.bias", {"down_proj_bias": (hidden,)}, OutputBias()),
        ]
        return [row.under(megatron, hf) for row in rows]

    def layer_activations(self, layer: int, local: bool) -> tuple[int, int]:
        attention, mlp = super().layer_activations(layer, local)
        return attention, mlp + 2 * self.mlp_features  # gate and up, before and after clamping


def experts(hf_config: Any) -> Experts:
    return Experts(
        count=hf_config.num_local_experts,
        per_token=hf_config.num_experts_per_tok,
        ffn_hidden_size=hf_config.intermediate_size,
        normalised=True,
        clamp=hf_config.swiglu_limit,
    )


FAMILY = Family(
    "gpt_oss",
    "GptOssForCausalLM",
    qkv_bias=True,
    decoder=GptOss,
    layer_types=("sliding_attention", "full_attention"),  # vLLM alternates them, whatever the key says
    windows=True,
    experts=experts,
    read=("num_experts_per_tok", "num_local_experts", "sliding_window", "swiglu_limit", "truncate"),
    silent=("experts_per_token", "initial_context_length", "output_router_logits", "router_aux_loss_coef"),
    fixed={"attention_bias": (True,), "swiglu_alpha": (1.702,)},
)
