"""OLMo 3: norms behind attention and MLP instead of before them, QK-norm over all heads, a window in most layers."""

from dataclasses import dataclass
from typing import Any

from torch import Tensor

from megarl.models.architecture import Architecture, rotary_by_layer_type
from megarl.models.keys import ROPE, Family
from megarl.types import UserError

LAYER_TYPES = ("sliding_attention", "full_attention")


@dataclass(frozen=True)
class Olmo3(Architecture):
    norms_before = False
    norms_behind = True
    norms_all_heads = True
    scales_queries = True

    @classmethod
    def read(cls, hf_config: Any, family: Family) -> dict[str, Any]:
        if unknown := sorted({*hf_config.layer_types} - {*LAYER_TYPES}):
            raise UserError(f"config.json: layer_types has {unknown[0]}; only {' and '.join(LAYER_TYPES)}")
        if flat := sorted(hf_config.rope_parameters.keys() - {*LAYER_TYPES}):  # as transformers 5.3 saves it
            raise UserError(
                f"config.json: transformers would ignore {flat[0]} in rope_parameters; move its keys into "
                '"rope_parameters": {"full_attention": {...}}'
            )
        if hf_config.rope_parameters["sliding_attention"]["rope_type"] == "yarn":
            raise UserError("config.json: yarn is not supported for sliding_attention; only for full_attention")
        return super().read(hf_config, family)

    def rotary(self, hf_config: Any) -> tuple[Tensor, float, Tensor | None]:
        from transformers.models.olmo3.modeling_olmo3 import Olmo3RotaryEmbedding

        return rotary_by_layer_type(Olmo3RotaryEmbedding(hf_config))

    def check_engine_layout(self, size: int, expert_parallel: bool) -> None:
        if size > self.num_query_groups:
            raise UserError(
                f"rollout.tensor_parallel_size={size}: vLLM can't norm this model's keys if it replicates them; use at "
                f"most {self.num_query_groups}"
            )
        super().check_engine_layout(size, expert_parallel)


FAMILY = Family(
    "olmo3",
    "Olmo3ForCausalLM",
    qk_norm=True,
    windows=True,
    decoder=Olmo3,
    layer_types=(),
    rope_per_layer_type=True,
    rope_types={"yarn": ROPE["yarn"] | {"attention_factor"}},
    read=("sliding_window",),
    fixed={"attention_bias": (False, None)},
)
