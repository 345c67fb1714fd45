"""Gemma 3, the text models (270M and 1B): gated GELU, norms around attention and MLP, a window in most layers."""

from dataclasses import dataclass
from typing import Any

from torch import Tensor

from megarl.models.architecture import Architecture, rotary_by_layer_type
from megarl.models.keys import Family


@dataclass(frozen=True)
class Gemma3(Architecture):
    gemma: bool = True

    norms_behind = True

    def rotary(self, hf_config: Any) -> tuple[Tensor, float, Tensor | None]:
        from transformers.models.gemma3.modeling_gemma3 import Gemma3RotaryEmbedding

        return rotary_by_layer_type(Gemma3RotaryEmbedding(hf_config))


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
