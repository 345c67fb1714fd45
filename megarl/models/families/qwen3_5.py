"""The text model of Qwen3.5 and 3.6: a gated delta net in three layers of four, gated attention in the others."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar

from torch import Tensor

from megarl.models.architecture import Architecture
from megarl.models.keys import Family, check_sizes
from megarl.models.layouts import AttentionShape, Concatenated, Layout, ModelDims, QueryGroups, Shape, Weight
from megarl.types import UserError

LINEAR_KEYS = (
    "linear_num_key_heads",
    "linear_num_value_heads",
    "linear_key_head_dim",
    "linear_value_head_dim",
    "linear_conv_kernel_dim",
)
CHUNK = 64  # tokens of a chunk in flash-linear-attention's kernels


@dataclass(frozen=True)
class GatedQueryGroups(QueryGroups):
    """q_proj has each head's query, then its gate; Megatron has all queries of a group, then their gates."""

    def rows(self, arch: ModelDims) -> list[int]:
        queries, *others = super().rows(arch)
        return [2 * queries, *others]

    def pack(self, parts: Sequence[Tensor], arch: ModelDims) -> Tensor:
        heads = arch.num_attention_heads // arch.num_query_groups
        return super().pack([_swapped(parts[0], heads, 2, arch.head_dim), *parts[1:]], arch)

    def unpack(self, shard: Tensor, arch: ModelDims) -> list[Tensor]:
        queries, *others = super().unpack(shard, arch)
        return [_swapped(queries, 2, arch.num_attention_heads // arch.num_query_groups, arch.head_dim), *others]


def _swapped(rows: Tensor, outer: int, inner: int, head_dim: int) -> Tensor:
    """Reorder rows [groups, outer, inner, head_dim] as [groups, inner, outer, head_dim]."""
    return rows.unflatten(0, (-1, outer, inner, head_dim)).transpose(1, 2).flatten(0, 3)


@dataclass(frozen=True, kw_only=True)
class Qwen3_5(Architecture):
    linear: tuple[bool, ...]  # for each layer: whether it has a gated delta net in place of attention
    linear_num_key_heads: int  # and of queries
    linear_num_value_heads: int
    linear_key_head_dim: int
    linear_value_head_dim: int
    linear_conv_kernel_dim: int

    layer_types: ClassVar[tuple[str, ...]] = ("linear_attention", "full_attention")  # as transformers names them
    recurrent = True
    # As in Qwen's FP8 checkpoints. The gates have too few outputs for FP8 GEMMs; vLLM fuses two as in_proj_ba.
    unquantized: ClassVar[tuple[str, ...]] = (
        "*.in_proj_b",
        "*.in_proj_a",
        "*.in_proj_ba",
        "*.shared_expert_gate",
        "*mtp.fc",
    )
    stacks_experts = True
    splits_kv_heads = False  # a rank would hold scattered rows of q_proj, which a weight sync can't send

    @classmethod
    def read(cls, hf_config: Any, family: Family) -> dict[str, Any]:
        if unknown := [kind for kind in hf_config.layer_types if kind not in cls.layer_types]:
            raise UserError(f"config.json: layer_types has {unknown[0]}; only {' and '.join(cls.layer_types)}")
        check_sizes(hf_config, (*LINEAR_KEYS, "moe_intermediate_size", "shared_expert_intermediate_size"))
        keys, values = hf_config.linear_num_key_heads, hf_config.linear_num_value_heads
        if values % keys:
            raise UserError(f"config.json: linear_num_key_heads={keys} does not divide linear_num_value_heads={values}")
        linear = tuple(kind == "linear_attention" for kind in hf_config.layer_types)
        return (
            super().read(hf_config, family) | {key: getattr(hf_config, key) for key in LINEAR_KEYS} | {"linear": linear}
        )

    @property
    def key_features(self) -> int:
        return self.linear_num_key_heads * self.linear_key_head_dim

    @property
    def value_features(self) -> int:
        return self.linear_num_value_heads * self.linear_value_head_dim

    @property
    def convolved(self) -> tuple[int, int, int]:
        """The features of a delta net's queries, keys and values."""
        return self.key_features, self.key_features, self.value_features

    @property
    def projected(self) -> dict[str, int]:
        """The outputs of a delta net's input projections: also the output gate, the update rate and the decay."""
        heads = self.linear_num_value_heads
        return {"qkv": sum(self.convolved), "z": self.value_features, "b": heads, "a": heads}

    def attention_of(self, layer: int) -> AttentionShape | None:
        return None if self.linear[layer] else super().attention_of(layer)

    def attention_weights(self, layer: int, fused_norms: bool) -> list[Weight]:
        if self.linear[layer]:
            norm = "self_attention.in_proj.layer_norm_weight" if fused_norms else "input_layernorm.weight"
            rows = [row.under("self_attention.", "linear_attn.") for row in self._delta_net_weights()]
            return [self.norm(norm, "input_layernorm"), *rows]
        norm_row, qkv, *others = super().attention_weights(layer, fused_norms)
        (queries, hidden), *shapes = qkv.shapes
        return [norm_row, replace(qkv, layout=GatedQueryGroups(), shapes=((2 * queries, hidden), *shapes)), *others]

    def _delta_net_weights(self) -> list[Weight]:
        hidden, heads, channels = self.hidden_size, self.linear_num_value_heads, sum(self.convolved)
        inputs: dict[str, Shape] = {f"in_proj_{name}.weight": (rows, hidden) for name, rows in self.projected.items()}
        convolution: dict[str, Shape] = {"conv1d.weight": (channels, 1, self.linear_conv_kernel_dim)}
        return [
            Weight.of("in_proj.weight", inputs, Concatenated(0, (*self.projected.values(),), sections=self.convolved)),
            Weight.of("conv1d.weight", convolution, Layout(axis=0, sections=self.convolved)),
            Weight.of("dt_bias", {"dt_bias": (heads,)}, Layout.COLUMN),
            Weight.of("A_log", {"A_log": (heads,)}, Layout.COLUMN),
            Weight.of("out_norm.weight", {"norm.weight": (self.linear_value_head_dim,)}),
            Weight.of("out_proj.weight", {"out_proj.weight": (hidden, self.value_features)}, Layout.ROW),
        ]

    def shared_expert_weights(self, features: int) -> list[Weight]:
        gate = Weight.of("mlp.shared_experts.gate_weight", {"mlp.shared_expert_gate.weight": (1, self.hidden_size)})
        return [*self.mlp_weights("mlp.shared_experts.", "mlp.shared_expert.", features), gate]

    def sharded_sizes(self) -> dict[str, int]:
        return super().sharded_sizes() | {"linear-attention key heads": self.linear_num_key_heads}

    def state_bytes(self, width: int) -> int:
        """vLLM keeps the delta rule's state in float32, and the convolution's last inputs."""
        recurrent = 4 * self.linear_key_head_dim * self.value_features
        return sum(self.linear) * (recurrent + width * (self.linear_conv_kernel_dim - 1) * sum(self.convolved))

    def state_block_bytes(self, width: int) -> int:
        """vLLM groups the layers of each kind by as many as the rarer kind has. A block holds a group's state."""
        recurrent = sum(self.linear)
        return recurrent and self.state_bytes(width) // recurrent * min(recurrent, self.global_layers or recurrent)

    def path_activations(self, layer: int) -> int:
        """The delta rule's gathered inputs, its scratch copies and gradients of them, float32 sums of those, and the
        chunks' states with their gradients."""
        inputs = 2 * self.linear_num_value_heads * self.linear_key_head_dim + self.value_features
        states = self.value_features * self.linear_key_head_dim // CHUNK
        return 6 * inputs + self.value_features + 2 * states if self.linear[layer] else 0

    def layer_activations(self, layer: int, local: bool) -> tuple[int, int]:
        """Attention also keeps its gate, and its output behind it. A delta net keeps its projections, the normalised
        queries and keys and their copies for each value head, the values, a matrix for each chunk, the gate, and the
        outputs of the delta rule and of the norm. In float32 torch keeps the steps between them, too."""
        full, mlp = super().layer_activations(layer, local)
        if not self.linear[layer]:
            return full + (3 + local) * self.num_attention_heads * self.head_dim, mlp
        heads, values = self.linear_num_value_heads, self.value_features
        linear = (4 + 2 * local) * self.hidden_size + sum(self.projected.values()) + 2 * self.key_features
        linear += heads * (2 * self.linear_key_head_dim + CHUNK) + 4 * values
        linear += local * (2 * sum(self.convolved) + 7 * heads * CHUNK + 10 * values)
        return linear, mlp


FAMILY = Family(
    "qwen3_5_text",
    "Qwen3_5ForCausalLM",
    qk_norm=True,
    decoder=Qwen3_5,
    layer_types=(),
    # For text, the three positions of multimodal RoPE are the same.
    read=(*LINEAR_KEYS, "full_attention_interval", "partial_rotary_factor", "mrope_interleaved", "mrope_section"),
    silent=("mamba_ssm_dtype", "mtp_num_hidden_layers", "mtp_use_dedicated_embeddings"),
    fixed={
        "attention_bias": (False,),
        "attn_output_gate": (True,),
        "mlp_only_layers": ([], None),
        "output_gate_type": ("silu", "swish"),
    },
)
