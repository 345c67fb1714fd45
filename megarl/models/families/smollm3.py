"""SmolLM3: Llama in which every fourth layer has no RoPE."""

from dataclasses import dataclass
from typing import Any

from megarl.models.architecture import Architecture
from megarl.models.keys import Family
from megarl.types import UserError


@dataclass(frozen=True)
class SmolLM3(Architecture):
    scales_queries = True

    @classmethod
    def read(cls, hf_config: Any, family: Family) -> dict[str, Any]:
        has_rope, layers = hf_config.no_rope_layers, hf_config.num_hidden_layers  # despite its name
        if len(has_rope) < layers:
            raise UserError(f"config.json: no_rope_layers has {len(has_rope)} entries; write one for each of {layers}")
        return super().read(hf_config, family) | {"without_rope": tuple(not entry for entry in has_rope[:layers])}


FAMILY = Family(
    "smollm3",
    "SmolLM3ForCausalLM",
    decoder=SmolLM3,
    read=("no_rope_layers", "no_rope_layer_interval"),
    fixed={"attention_bias": (False, None), "mlp_bias": (False, None), "sliding_window": (None,)},
)
