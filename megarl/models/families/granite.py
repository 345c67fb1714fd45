"""Granite's dense models: Llama with constant factors on embeddings, attention scores, residual branches and logits."""

from dataclasses import dataclass
from typing import Any

from megarl.models.architecture import Architecture, Multipliers
from megarl.models.keys import Family, check_sizes

FACTORS = ("embedding_multiplier", "attention_multiplier", "residual_multiplier", "logits_scaling")


@dataclass(frozen=True)
class Granite(Architecture):
    @classmethod
    def read(cls, hf_config: Any, family: Family) -> dict[str, Any]:
        check_sizes(hf_config, FACTORS)
        multipliers = Multipliers(
            embedding=hf_config.embedding_multiplier,
            attention=hf_config.attention_multiplier,
            residual=hf_config.residual_multiplier,
            logits=1 / hf_config.logits_scaling,
        )
        return super().read(hf_config, family) | {"multipliers": multipliers}


FAMILY = Family(
    "granite",
    "GraniteForCausalLM",
    decoder=Granite,
    read=FACTORS,
    silent=("init_method",),  # of pretraining; neither transformers nor vLLM reads it
    fixed={
        "attention_bias": (False, None),
        "layer_types": (None,),  # with any, vLLM adds attention sinks
        "mlp_bias": (False, None),
        "sliding_window": (None,),
    },
)
