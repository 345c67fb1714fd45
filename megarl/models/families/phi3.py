"""Phi-4 and its mini: Llama whose files hold queries, keys and values in one matrix, and gate and up in another.

The mini rotates three quarters of a head, with LongRoPE (arXiv 2402.13753).
"""

from dataclasses import dataclass
from typing import Any

from megarl.models.architecture import Architecture
from megarl.models.keys import Family
from megarl.models.layouts import Layout, StackedQueryGroups, Weight
from megarl.types import UserError


@dataclass(frozen=True)
class Phi3(Architecture):
    scales_queries = True
    splits_kv_heads = False

    @classmethod
    def read(cls, hf_config: Any, family: Family) -> dict[str, Any]:
        window, rope = hf_config.sliding_window, hf_config.rope_parameters
        if window is not None and window < hf_config.max_position_embeddings:
            raise UserError(
                f"config.json: this phi3 model's sliding_window={window} is not supported; only null, which computes "
                f"the same if max_position_embeddings is at most {window}"
            )
        short_positions = rope["original_max_position_embeddings"] if rope["rope_type"] == "longrope" else None
        return super().read(hf_config, family) | {"short_positions": short_positions}

    def qkv_weight(self, outputs: dict[str, int], layout: Layout) -> Weight:
        stacked = StackedQueryGroups(sections=(*outputs.values(),))
        return Weight.of("linear_qkv.weight", {"qkv_proj.weight": (sum(stacked.sections), self.hidden_size)}, stacked)

    def mlp_weights(self, megatron: str, hf: str, features: int) -> list[Weight]:
        _, down = super().mlp_weights(megatron, hf, features)
        layout = Layout(axis=0, sections=(features, features))
        gate_up = Weight.of("linear_fc1.weight", {"gate_up_proj.weight": (2 * features, self.hidden_size)}, layout)
        return [gate_up.under(megatron, hf), down]


FAMILY = Family(
    "phi3",
    "Phi3ForCausalLM",
    own_head_dim=False,
    decoder=Phi3,
    rope_types={"longrope": {"rope_theta", "original_max_position_embeddings", "short_factor", "long_factor"}},
    remote_classes=("configuration_phi3.Phi3Config", "modeling_phi3.Phi3ForCausalLM", "Xenova/gpt-4o"),
    read=("original_max_position_embeddings", "partial_rotary_factor", "sliding_window"),
    fixed={
        "attention_bias": (False, None),
        "embd_pdrop": (0,),
        "full_attn_mod": (1,),
        "interpolate_factor": (1,),
        "lm_head_bias": (False, None),
        "mlp_bias": (False, None),
        "resid_pdrop": (0,),
    },
)
