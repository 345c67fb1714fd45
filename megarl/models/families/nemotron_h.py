"""Nemotron 3 and Nemotron-H: each layer has one norm and one mixer, which is Mamba-2, attention, an MLP or experts.

Attention has no rotary positions, and MLPs have a squared ReLU without a gate. The experts of the larger models work
in a latent space that is narrower than the hidden states.
"""

from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from megarl.models.architecture import Architecture
from megarl.models.keys import Experts, Family, check_sizes
from megarl.models.layouts import AttentionShape, Layout, ModelDims, Weight
from megarl.types import UserError

MAMBA, ATTENTION, MLP, EXPERTS = "M*-E"  # as in hybrid_override_pattern
MAMBA_KEYS = ("mamba_num_heads", "mamba_head_dim", "n_groups", "ssm_state_size", "conv_kernel")
# Megatron's names for sizes, as in Nemotron Nano v2 -> the keys that transformers and vLLM read
_RESTATED = {
    "mamba_num_groups": "n_groups",
    "mamba_state_dim": "ssm_state_size",
    "num_query_groups": "num_key_value_heads",
}
EXPERT_KEYS = (
    "moe_intermediate_size",
    "moe_latent_size",
    "moe_shared_expert_intermediate_size",
    "n_routed_experts",
    "num_experts_per_tok",
    "routed_scaling_factor",
)


class TransformedByEngines(Layout):
    """A weight that every worker gets whole, because vLLM's loader computes its shard from it."""

    def engine_part(self, index: int, rank: int, size: int, arch: ModelDims) -> tuple[int, int] | None:
        return 0, 1


@dataclass(frozen=True, kw_only=True)
class NemotronH(Architecture):
    pattern: str  # the mixer of each layer
    mamba_num_heads: int
    mamba_head_dim: int
    n_groups: int  # Mamba's heads share their B and C, and their norm, in so many groups
    ssm_state_size: int
    conv_kernel: int
    latent_size: int | None  # the inputs and outputs of a routed expert; None: the hidden states

    recurrent = True
    # NVIDIA's FP8 checkpoint of Super keeps attention and latent projections in bf16. Mamba's in_proj also
    # computes the time steps, and its sections don't end with the blocks that share a scale.
    unquantized = ("*.mixer.[qkvo]_proj", "*.mixer.qkv_proj", "*_latent_proj", "*.mixer.in_proj")
    final_norm = "model.norm_f"

    @classmethod
    def read(cls, hf_config: Any, family: Family) -> dict[str, Any]:
        _check(hf_config)
        return {key: getattr(hf_config, key) for key in MAMBA_KEYS} | dict(
            num_layers=hf_config.num_hidden_layers,
            hidden_size=hf_config.hidden_size,
            ffn_hidden_size=hf_config.intermediate_size,
            num_attention_heads=hf_config.num_attention_heads,
            num_query_groups=hf_config.num_key_value_heads,
            head_dim=hf_config.head_dim,
            vocab_size=hf_config.vocab_size,
            max_position_embeddings=hf_config.max_position_embeddings,
            norm_eps=hf_config.layer_norm_epsilon,
            qkv_bias=False,
            qk_norm=False,
            tied_embeddings=False,
            experts=experts(hf_config),
            pattern=hf_config.hybrid_override_pattern,
            latent_size=hf_config.moe_latent_size,
        )

    def rotary(self, hf_config: Any) -> tuple[Tensor, float, Tensor | None]:
        return torch.zeros(0), 1.0, None

    def attention_of(self, layer: int) -> AttentionShape | None:
        return super().attention_of(layer) if self.pattern[layer] == ATTENTION else None

    def has_experts(self, layer: int) -> bool:
        return self.pattern[layer] == EXPERTS

    def dense_features(self, layer: int) -> int:
        return self.ffn_hidden_size if self.pattern[layer] == MLP else 0

    @property
    def inner_features(self) -> int:
        return self.mamba_num_heads * self.mamba_head_dim

    @property
    def convolved(self) -> dict[str, int]:
        """The features of Mamba's x, B and C."""
        states = self.n_groups * self.ssm_state_size
        return {"x": self.inner_features, "B": states, "C": states}

    @property
    def projected(self) -> dict[str, int]:
        """The outputs of Mamba's input projection: also the gate and the time steps."""
        return {"z": self.inner_features, **self.convolved, "dt": self.mamba_num_heads}

    def layer_weights(self, layer: int, fused_norms: bool) -> list[Weight]:
        if self.pattern[layer] in (MAMBA, ATTENTION):
            return self.attention_weights(layer, fused_norms)
        features = self.dense_features(layer)
        mlp = self.mlp_weights("mlp.", "mlp.", features) if features else self.moe_weights()
        return _as_mixer([self.mlp_norm(layer, fused_norms), *mlp])

    def attention_weights(self, layer: int, fused_norms: bool) -> list[Weight]:
        if self.pattern[layer] != MAMBA:
            return _as_mixer(super().attention_weights(layer, fused_norms)) if self.attention_of(layer) else []
        hidden, inner, heads = self.hidden_size, self.inner_features, (self.mamba_num_heads,)
        projected, convolved = (Layout(0, sections=(*rows.values(),)) for rows in (self.projected, self.convolved))
        channels = sum(convolved.sections)
        rows = [
            Weight.of("in_proj.weight", {"in_proj.weight": (sum(projected.sections), hidden)}, projected),
            Weight.of("conv_weight", {"conv1d.weight": (channels, 1, self.conv_kernel)}, convolved),
            Weight.of("conv_bias", {"conv1d.bias": (channels,)}, convolved),
            *(Weight.of(name, {name: heads}, Layout.COLUMN) for name in ("dt_bias", "D")),
            Weight.of("A_log", {"A_log": heads}, TransformedByEngines(0)),
            Weight.of("norm_weight", {"norm.weight": (inner,)}, Layout.COLUMN),
            # Not named out_proj, which would get a LoRA adapter: PEFT refuses to load one for this layer.
            Weight.of("linear_out.weight", {"out_proj.weight": (hidden, inner)}, Layout.ROW),
        ]
        norm = "self_attention.in_proj.layer_norm_weight" if fused_norms else "input_layernorm.weight"
        return [self.norm(norm, "norm"), *(row.under("self_attention.", "mixer.") for row in rows)]

    def moe_weights(self) -> list[Weight]:
        hidden, latent = self.hidden_size, self.latent_size
        shapes = {"fc1_latent_proj": (latent, hidden), "fc2_latent_proj": (hidden, latent)} if latent else {}
        latent_rows = [Weight.of(f"mlp.{name}.weight", {f"mlp.{name}.weight": shape}) for name, shape in shapes.items()]
        return super().moe_weights() + latent_rows

    def mlp_weights(self, megatron: str, hf: str, features: int) -> list[Weight]:
        inputs = (self.latent_size if ".experts." in hf else None) or self.hidden_size
        return [
            Weight.of(megatron + "linear_fc1.weight", {f"{hf}up_proj.weight": (features, inputs)}, Layout.COLUMN),
            Weight.of(megatron + "linear_fc2.weight", {f"{hf}down_proj.weight": (inputs, features)}, Layout.ROW),
        ]

    def sharded_sizes(self) -> dict[str, int]:
        return super().sharded_sizes() | {"Mamba groups": self.n_groups}

    def state_bytes(self, width: int) -> int:
        """vLLM keeps Mamba's state in float32, and the convolution's last inputs."""
        convolution = width * (self.conv_kernel - 1) * sum(self.convolved.values())
        return self.pattern.count(MAMBA) * (4 * self.inner_features * self.ssm_state_size + convolution)

    def state_block_bytes(self, width: int) -> int:
        """vLLM groups the layers of each kind by as many as the rarer kind has. A block holds a group's state."""
        recurrent = self.pattern.count(MAMBA)
        return self.state_bytes(width) // recurrent * min(recurrent, self.global_layers)

    def path_activations(self, layer: int) -> int:
        """The scan's gathered inputs, their gradients and float32 sums of those; the gradients of B and C for every
        head; and the states of chunks of 64 tokens with their gradients, in float32."""
        of_heads = 2 * self.mamba_num_heads * self.ssm_state_size + self.inner_features
        states = self.inner_features * self.ssm_state_size // 64
        return 4 * sum(self.convolved.values()) + of_heads + 4 * states if self.pattern[layer] == MAMBA else 0

    def layer_activations(self, layer: int, local: bool) -> tuple[int, int]:
        """A layer has one norm, and an MLP no gate. Mamba keeps its projections, the convolution's output, B and C
        for every head, and the inputs and outputs of the scan and of the norm; in torch also the steps between."""
        attention, mlp = super().layer_activations(layer, local)
        attention -= (2 + local) * self.hidden_size
        if self.pattern[layer] != MAMBA:
            shared = self.experts.shared_ffn_hidden_size if self.experts and self.has_experts(layer) else 0
            return attention, mlp - shared - self.dense_features(layer)  # routed experts also keep unweighted features
        channels, heads = sum(self.convolved.values()), self.mamba_num_heads
        kept = sum(self.projected.values()) + channels + 2 * heads * self.ssm_state_size + 3 * self.inner_features
        return attention + kept + local * (2 * channels + 6 * self.inner_features), 0


def _as_mixer(rows: list[Weight]) -> list[Weight]:
    """Rename the rows of the common decoder's attention or MLP, which start with the norm before it."""
    norm, *others = rows
    renamed = [replace(row, hf=tuple(f"mixer.{name.partition('.')[2]}" for name in row.hf)) for row in others]
    return [replace(norm, hf=("norm.weight",)), *renamed]


def _check(hf_config: Any) -> None:
    """Raise UserError for a configuration that transformers, vLLM and the learner would not all read alike."""
    check_sizes(hf_config)
    check_sizes(hf_config, (*MAMBA_KEYS, *EXPERT_KEYS, "layer_norm_epsilon"))
    for many, few in (("mamba_num_heads", "n_groups"), ("num_attention_heads", "num_key_value_heads")):
        if getattr(hf_config, many) % getattr(hf_config, few):
            raise UserError(f"config.json: {few}={getattr(hf_config, few)} does not divide {many}")
    if not {MAMBA, ATTENTION} <= {*hf_config.hybrid_override_pattern}:
        raise UserError("config.json: layers_block_type needs both Mamba and attention layers, as vLLM's cache does")
    lowest, highest = hf_config.time_step_limit
    if lowest != 0 or highest < torch.finfo(torch.float32).max:
        raise UserError(
            f"config.json: vLLM ignores time_step_limit={[lowest, highest]}; only [0, Infinity] is supported"
        )
    if getattr(hf_config, "attention_head_dim", hf_config.head_dim) != hf_config.head_dim:
        raise UserError("config.json: transformers ignores attention_head_dim; name it head_dim")
    for alias, key in _RESTATED.items():
        if getattr(hf_config, alias, None) not in (None, getattr(hf_config, key)):
            raise UserError(f"config.json: {alias} and {key} differ, and only {key} is read; keep one value, as {key}")


def experts(hf_config: Any) -> Experts | None:
    if EXPERTS not in hf_config.hybrid_override_pattern:
        return None
    return Experts(
        count=hf_config.n_routed_experts,
        per_token=hf_config.num_experts_per_tok,
        ffn_hidden_size=hf_config.moe_intermediate_size,
        normalised=True,
        shared_ffn_hidden_size=hf_config.moe_shared_expert_intermediate_size,
        biased=True,
        scale=hf_config.routed_scaling_factor,
    )


FAMILY = Family(
    "nemotron_h",
    "NemotronHForCausalLM",
    decoder=NemotronH,
    experts=experts,
    layer_types=(),
    read=(
        *MAMBA_KEYS,
        *EXPERT_KEYS,
        *_RESTATED,
        "attention_head_dim",
        "hybrid_override_pattern",
        "layer_norm_epsilon",
        "layers_block_type",
        "time_step_limit",
    ),
    silent=(
        *("chunk_size", "use_mamba_kernels", "moe_shared_expert_overlap", "num_logits_to_keep", "output_router_logits"),
        *("expand", "norm_eps", "time_step_rank"),  # read by neither transformers nor vLLM
        *("rescale_prenorm_residual", "time_step_floor", "time_step_max", "time_step_min"),  # for initialisation
        *("mtp_hybrid_override_pattern", "mtp_layers_block_type", "num_nextn_predict_layers"),  # the head is carried
    ),
    fixed={
        **dict.fromkeys(("attention_bias", "mamba_proj_bias", "mlp_bias", "use_bias"), (False,)),
        **dict.fromkeys(("n_group", "n_shared_experts", "topk_group"), (1,)),
        "mamba_hidden_act": ("silu",),
        "mamba_ssm_cache_dtype": ("float32",),
        "mlp_hidden_act": ("relu2",),
        "norm_topk_prob": (True,),
        "residual_in_fp32": (False,),
        "sliding_window": (None,),
        "tie_word_embeddings": (False,),  # vLLM never ties them
        "use_conv_bias": (True,),
    },
    remote_classes=("configuration_nemotron_h.NemotronHConfig", "modeling_nemotron_h.NemotronHForCausalLM"),
    stored_prefixes={"model.embed_tokens.": "backbone.embeddings.", "model.": "backbone."},
    in_transformers={"time_step_min": 1e-30},  # 5.19 clamps Mamba's time steps at it
)
