"""The text model of Gemma 4: Gemma 3 with wider heads in its global layers, and soft-capped logits.

The larger models take a global layer's values from its keys' projection, and 26B-A4B has experts beside each MLP. E2B
and E4B add an embedding for every layer, and their last layers reuse the keys and values of earlier ones.
"""

from dataclasses import dataclass
from typing import Any

from torch import Tensor

from megarl.models.families.gemma3 import Gemma3
from megarl.models.keys import Experts, Family, check_sizes
from megarl.models.layouts import AttentionShape, Layout, ModelDims, Weight
from megarl.types import UserError

LAYER_TYPES = ("sliding_attention", "full_attention")
PER_LAYER_KEYS = {"head_dim", "num_key_value_heads"}  # all that transformers and vLLM read for each layer
EXPERT_KEYS = ("num_experts", "top_k_experts", "moe_intermediate_size")


class ShardedByEngines(Layout):
    """A weight that is whole on every rank of the learner, and column-parallel in vLLM."""

    def engine_part(self, index: int, rank: int, size: int, arch: ModelDims) -> tuple[int, int] | None:
        return rank, size


@dataclass(frozen=True, kw_only=True)
class Gemma4(Gemma3):
    """`head_dim`, `num_query_groups` and `ffn_hidden_size` are those of the first layer."""

    shapes: tuple[AttentionShape, ...]  # of each layer
    widths: tuple[int, ...]  # the features of each layer's MLP
    per_layer_features: int  # of each layer's own embedding; 0: there are none

    fits_transformer_engine = False  # it has no attention kernel for heads of 512
    stacks_experts = True

    @classmethod
    def read(cls, hf_config: Any, family: Family) -> dict[str, Any]:
        _check(hf_config)
        count, first_sharing = hf_config.num_hidden_layers, hf_config.num_hidden_layers - hf_config.num_kv_shared_layers
        layers = [super(Gemma4, cls).read(hf_config.per_layer_config[i], family) for i in range(count)]
        shapes, widths = [], []
        for i, fields in enumerate(layers):
            window = fields["window"] if fields["windowed"][i] else None
            projections = "q" if i >= first_sharing else "qk" if hf_config.attention_k_eq_v and not window else "qkv"
            heads = fields["num_attention_heads"], fields["num_query_groups"], fields["head_dim"]
            shapes.append(AttentionShape(*heads, window, projections))
            is_wide = hf_config.use_double_wide_mlp and i >= first_sharing
            widths.append(hf_config.intermediate_size * (2 if is_wide else 1))
        if len({(shape.window, shape.num_query_groups, shape.head_dim) for shape in shapes}) > len(
            set(hf_config.layer_types)
        ):
            raise UserError(
                "config.json: per_layer_config differs between layers of one type; only one shape per type is supported"
            )
        return layers[0] | {
            "shapes": tuple(shapes),
            "widths": tuple(widths),
            "per_layer_features": hf_config.hidden_size_per_layer_input or 0,
            "logit_soft_cap": hf_config.final_logit_softcapping,
        }

    def rotary(self, hf_config: Any) -> tuple[Tensor, float, Tensor | None]:
        from transformers.models.gemma4.modeling_gemma4 import Gemma4TextRotaryEmbedding

        rotary: Any = Gemma4TextRotaryEmbedding(hf_config)  # the last layer is always a global one
        return rotary.full_attention_inv_freq, 1.0, getattr(rotary, "sliding_attention_inv_freq", None)

    def attention_of(self, layer: int) -> AttentionShape:
        return self.shapes[layer]

    def dense_features(self, layer: int) -> int:
        return 0 if self.experts else self.widths[layer]

    @property
    def passes_through_layers(self) -> bool:
        """Whether layers take more than the hidden states: their own embeddings, or earlier keys and values."""
        return bool(self.per_layer_features) or any(shape.projections == "q" for shape in self.shapes)

    def embedding_weights(self) -> list[Weight]:
        if not self.per_layer_features:
            return []
        features, hidden = self.num_layers * self.per_layer_features, self.hidden_size
        rows = [
            Weight.of("embedding.weight", {"embed_tokens_per_layer.weight": (self.vocab_size, features)}, Layout.VOCAB),
            Weight.of(
                "projection.weight", {"per_layer_model_projection.weight": (features, hidden)}, ShardedByEngines()
            ),
            Weight.of("norm.weight", {"per_layer_projection_norm.weight": (self.per_layer_features,)}),
        ]
        return [row.under("embedding.per_layer.", "model.") for row in rows]

    def layer_weights(self, layer: int, fused_norms: bool) -> list[Weight]:
        rows = [Weight.of("layer_scalar", {"layer_scalar": (1,)}), *super().layer_weights(layer, fused_norms)]
        if features := self.per_layer_features:
            rows += [
                Weight.of("per_layer_gate.weight", {"per_layer_input_gate.weight": (features, self.hidden_size)}),
                Weight.of("per_layer_output.weight", {"per_layer_projection.weight": (self.hidden_size, features)}),
                self.norm("per_layer_norm.weight", "post_per_layer_input_norm"),
            ]
        return rows

    def mlp_norm(self, layer: int, fused_norms: bool) -> Weight:
        if self.experts:
            return self.norm("mlp.norm_before_shared.weight", "pre_feedforward_layernorm")
        return super().mlp_norm(layer, fused_norms)

    def moe_weights(self) -> list[Weight]:
        assert self.experts
        count, hidden = self.experts.count, self.hidden_size
        rows = [
            Weight.of("mlp.norm_before_router.weight", {"router.scale": (hidden,)}),
            Weight.of("mlp.router.weight", {"router.proj.weight": (count, hidden)}),
            Weight.of("mlp.expert_scale.weight", {"router.per_expert_scale": (count,)}),
            self.norm("mlp.norm_before_routed.weight", "pre_feedforward_layernorm_2"),
            self.norm("mlp.norm_behind_routed.weight", "post_feedforward_layernorm_2"),
            self.norm("mlp.norm_behind_shared.weight", "post_feedforward_layernorm_1"),
        ]
        for i in range(count):
            rows += self.expert_weights(f"mlp.experts.local_experts.{i}.", f"experts.{i}.")
        return rows + self.mlp_weights("mlp.shared_experts.", "mlp.", self.experts.shared_ffn_hidden_size)

    def is_unused(self, name: str) -> bool:
        """Published files also hold keys and values for the layers that reuse earlier ones."""
        return name.startswith(self._attention_names("q", "k_proj", "v_proj", "k_norm"))

    def weight_aliases(self) -> dict[str, str]:
        return dict(zip(self._attention_names("qk", "v_proj"), self._attention_names("qk", "k_proj"), strict=True))

    def _attention_names(self, projections: str, *modules: str) -> tuple[str, ...]:
        layers = (i for i, shape in enumerate(self.shapes) if shape.projections == projections)
        return tuple(f"model.layers.{i}.self_attn.{module}.weight" for i in layers for module in modules)

    def layer_activations(self, layer: int, local: bool) -> tuple[int, int]:
        """The values have a norm too. Experts add four norms, and a layer's embedding a gate, a product and a norm."""
        attention, mlp = super().layer_activations(layer, local)
        shape, norm = self.shapes[layer], 3 * self.hidden_size
        attention += 2 * shape.num_query_groups * shape.head_dim
        if self.per_layer_features:
            attention += norm + self.hidden_size + 8 * self.per_layer_features
        behind_mlp = 2 * self.hidden_size  # that norm's input, which is recomputed with the MLP
        return attention - behind_mlp, mlp + behind_mlp + (4 * norm if self.experts else 0)


def _check(hf_config: Any) -> None:
    """Raise UserError for a configuration that transformers, vLLM and the learner would not all read alike."""
    kinds, sharing = hf_config.layer_types, hf_config.num_kv_shared_layers
    if unknown := [kind for kind in kinds if kind not in LAYER_TYPES]:
        raise UserError(f"config.json: layer_types has {unknown[0]}; only {' and '.join(LAYER_TYPES)}")
    if others := sorted({*(hf_config.per_layer_attributes or ())} - PER_LAYER_KEYS):
        raise UserError(f"config.json: per_layer_config sets {others[0]}; only {' and '.join(sorted(PER_LAYER_KEYS))}")
    check_sizes(hf_config, (*EXPERT_KEYS, "sliding_window", "final_logit_softcapping"))
    if not 0 <= sharing < len(kinds) or {*kinds[: len(kinds) - sharing]} != {*kinds}:
        raise UserError(f"config.json: num_kv_shared_layers={sharing} leaves a type of layer without keys; use fewer")
    if {getattr(hf_config, key) is not None for key in EXPERT_KEYS} != {hf_config.enable_moe_block}:
        raise UserError(f"config.json: enable_moe_block must be true with {', '.join(EXPERT_KEYS)}, and false without")
    if hf_config.enable_moe_block and hf_config.use_double_wide_mlp and sharing:
        raise UserError("config.json: use_double_wide_mlp=true is not supported beside experts; only false")
    if hf_config.hidden_size_per_layer_input and hf_config.vocab_size_per_layer_input != hf_config.vocab_size:
        raise UserError(
            f"config.json: vocab_size_per_layer_input={hf_config.vocab_size_per_layer_input} differs from "
            f"vocab_size={hf_config.vocab_size}; resize both embeddings alike"
        )


def experts(hf_config: Any) -> Experts | None:
    if not hf_config.enable_moe_block:
        return None
    return Experts(
        count=hf_config.num_experts,
        per_token=hf_config.top_k_experts,
        ffn_hidden_size=hf_config.moe_intermediate_size,
        normalised=True,
        shared_ffn_hidden_size=hf_config.intermediate_size,
    )


FAMILY = Family(
    "gemma4_text",
    "Gemma4ForCausalLM",
    qk_norm=True,
    windows=True,
    experts=experts,
    decoder=Gemma4,
    layer_types=(),
    rope_per_layer_type=True,
    rope_types={"proportional": {"rope_theta", "partial_rotary_factor"}},
    read=(
        *EXPERT_KEYS,
        "attention_k_eq_v",
        "enable_moe_block",
        "final_logit_softcapping",
        "global_head_dim",
        "hidden_size_per_layer_input",
        "num_global_key_value_heads",
        "num_kv_shared_layers",
        "per_layer_config",
        "sliding_window",
        "use_double_wide_mlp",
        "vocab_size_per_layer_input",
    ),
    fixed={
        "attention_bias": (False,),
        "expert_intermediate_size": (None,),
        "hidden_activation": ("gelu_pytorch_tanh",),
        "use_bidirectional_attention": (None, "vision"),  # which applies only to images
    },
)
