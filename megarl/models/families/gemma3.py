"""Gemma 3, the text models (270M and 1B): gated GELU, norms around attention and MLP, a window in most layers."""

from dataclasses import dataclass, replace
from typing import Any

from torch import Tensor

from megarl.models.architecture import Architecture
from megarl.models.keys import Family
from megarl.models.layouts import Weight


@dataclass(frozen=True)
class Gemma3(Architecture):
    gemma: bool = True

    def rotary(self, hf_config: Any) -> tuple[Tensor, float, Tensor | None]:
        from transformers.models.gemma3.modeling_gemma3 import Gemma3RotaryEmbedding

        found: Any = Gemma3RotaryEmbedding(hf_config)  # has frequencies only for the kinds of layers in the model
        windowed: Any = getattr(found, "sliding_attention_inv_freq", None)
        full = getattr(found, "full_attention_inv_freq", windowed)
        return full, getattr(found, "full_attention_attention_scaling", 1.0), windowed

    def layer_weights(self, layer: int, fused_norms: bool) -> list[Weight]:
        return [
            *super().layer_weights(layer, fused_norms),
            self.norm("norm_behind_self_attention.weight", "post_attention_layernorm"),
            self.norm("norm_behind_mlp.weight", "post_feedforward_layernorm"),
        ]

    def mlp_norm(self, layer: int, fused_norms: bool) -> Weight:
        return replace(super().mlp_norm(layer, fused_norms), hf=("pre_feedforward_layernorm.weight",))

    def layer_activations(self, layer: int, local: bool) -> tuple[int, int]:
        attention, mlp = super().layer_activations(layer, local)
        return attention + (4 + 2 * local) * self.hidden_size, mlp  # two more norms


FAMILY = Family(
    "gemma3_text",
    "Gemma3ForCausalLM",
    qk_norm=True,
    windows=True,
    decoder=Gemma3,
    layer_types=(),
    rope_per_layer_type=True,
    read=("query_pre_attn_scalar", "rope_local_base_freq", "sliding_window", "sliding_window_pattern"),
    fixed={
        "attention_bias": (False,),
        "attn_logit_softcapping": (None,),
        "final_logit_softcapping": (None,),
        "hidden_activation": ("gelu_pytorch_tanh",),
        "use_bidirectional_attention": (False, None),
    },
)
