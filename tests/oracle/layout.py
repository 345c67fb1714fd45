"""Where transformers' tensors are in a Megatron model."""

from __future__ import annotations

import re

import torch
from torch import Tensor

LINEAR = {
    **{f"self_attn.{x}_proj": "self_attention.linear_qkv" for x in "qkv"},
    "self_attn.o_proj": "self_attention.linear_proj",
    "self_attn.q_b_proj": "self_attention.linear_q_up_proj",
    "self_attn.kv_b_proj": "self_attention.linear_kv_up_proj",
    **{f"linear_attn.in_proj_{x}": "self_attention.in_proj" for x in ("qkv", "z", "b", "a")},
    "linear_attn.out_proj": "self_attention.out_proj",
    **{
        f"{hf}.{x}_proj": f"{megatron}.linear_fc{number}"
        for hf in ("mlp", "mlp.shared_expert", "mlp.shared_experts")
        for megatron in ["mlp" if hf == "mlp" else "mlp.shared_experts"]
        for x, number in (("gate", 1), ("up", 1), ("down", 2))
    },
}
SECTIONS = {
    "in_proj_qkv": ("query", "key", "value"),
    "in_proj_z": ("z",),
    "in_proj_b": ("beta",),
    "in_proj_a": ("alpha",),
}
OUTSIDE_LAYERS = {
    "embed_tokens.weight": "embedding.word_embeddings.weight",
    "norm.weight": "decoder.final_layernorm.weight",
    "lm_head.weight": "output_layer.weight",
}
MLP_NORM = ("mlp.linear_fc1.layer_norm_weight", "pre_mlp_layernorm.weight")
# A layer's other tensors. The first of the names that a checkpoint has is the one.
OTHERS = {
    "input_layernorm.weight": (
        "input_layernorm.weight",
        "self_attention.linear_qkv.layer_norm_weight",
        "self_attention.in_proj.layer_norm_weight",
    ),
    "post_attention_layernorm.weight": ("norm_behind_self_attention.weight", *MLP_NORM),
    "pre_feedforward_layernorm.weight": MLP_NORM,
    "post_feedforward_layernorm.weight": ("norm_behind_mlp.weight",),
    "self_attn.q_(a_layer)?norm.weight": ("self_attention.q_layernorm.weight",),
    "self_attn.k_norm.weight": ("self_attention.k_layernorm.weight",),
    "self_attn.kv_a_layernorm.weight": ("self_attention.kv_layernorm.weight",),
    "self_attn.q_a_proj.weight": ("self_attention.linear_q_down_proj.weight",),
    "self_attn.kv_a_proj_with_mqa.weight": ("self_attention.linear_kv_down_proj.weight",),
    "self_attn.sinks": ("self_attention.core_attention.softmax_offset",),
    "linear_attn.dt_bias": ("self_attention.dt_bias",),
    "linear_attn.A_log": ("self_attention.A_log",),
    "linear_attn.norm.weight": ("self_attention.out_norm.weight",),
    "mlp.(gate|router).weight": ("mlp.router.weight",),
    "mlp.router.bias": ("mlp.router.bias",),
    "mlp.shared_expert_gate.weight": ("mlp.shared_experts.gate_weight",),
    "mlp.experts.gate_up_proj": ("mlp.experts.experts.linear_fc1.weight",),
    "mlp.experts.gate_up_proj_bias": ("mlp.experts.experts.linear_fc1.bias",),
    "mlp.experts.down_proj": ("mlp.experts.experts.linear_fc2.weight",),
    "mlp.experts.down_proj_bias": ("mlp.experts.experts.linear_fc2.bias",),
}


def linear_layer(name: str, names) -> str | None:
    """The layer that has the matrix or bias of this name, one of `names`, unless it is an expert's or a router's."""
    found = re.fullmatch(r"layers\.(\d+)\.(.+)\.(weight|bias)", name)
    if not found or found[2] not in LINEAR:
        return None
    is_latent = found[2] == "self_attn.q_proj" and f"layers.{found[1]}.self_attn.kv_b_proj.weight" in names
    return f"decoder.layers.{found[1]}.{'self_attention.linear_q_proj' if is_latent else LINEAR[found[2]]}"


class Megatron:
    """Tensors under the names and in the order of a Megatron checkpoint, of a model with these `weights`."""

    def __init__(self, tensors: dict[str, Tensor], config, weights: dict[str, Tensor]) -> None:
        self._tensors, self._config, self._weights = tensors, config, weights

    def tensor(self, name: str) -> Tensor:
        """By transformers' name, or by that of an adapter's A or B."""
        if name == "value_head":
            return self._tensors["output_layer.weight"][0]
        if name in OUTSIDE_LAYERS:  # the vocabulary is padded
            return self._tensors[OUTSIDE_LAYERS[name]][: len(self._weights[name])]
        if name.endswith(".a"):
            return self._tensors[name]
        if layer := linear_layer(matrix := name.removesuffix(".b"), self._weights):
            return self._rows(f"{layer}.{name.rpartition('.')[2]}", matrix)
        _, number, own = name.split(".", 2)
        prefix = f"decoder.layers.{number}."
        if own == "linear_attn.conv1d.weight":
            return self._joined(f"{prefix}self_attention.conv1d.weight", SECTIONS["in_proj_qkv"])
        others = next(OTHERS[pattern] for pattern in OTHERS if re.fullmatch(pattern, own))
        found = next(self._tensors[key] for other in others if (key := prefix + other) in self._tensors)
        if self._config.model_type == "gpt_oss" and own.startswith("mlp.experts."):
            found = torch.stack(found.chunk(2, dim=1), dim=2).flatten(1, 2) if "gate_up" in own else found
            return found if own.endswith("bias") else found.transpose(1, 2)
        return found

    def _rows(self, key: str, name: str) -> Tensor:
        """One matrix's part of a fused layer's outputs."""
        part = name.split(".")[-2]
        if part in SECTIONS:
            return self._joined(key, SECTIONS[part])
        whole = self._tensors[key]
        if part in ("gate_proj", "up_proj"):
            return whole.chunk(2)[part == "up_proj"]
        if ".linear_qkv." not in key:
            return whole
        groups = self._config.num_key_value_heads  # each has its queries, their gates if any, its key and its value
        size = len(self._weights[name.replace(part, "k_proj")]) // groups
        heads = whole.unflatten(0, (groups, -1, size))
        if part != "q_proj":
            return heads[:, -2 if part == "k_proj" else -1].flatten(0, 1)
        queries = heads[:, :-2].unflatten(1, (-1, self._config.num_attention_heads // groups))
        return queries.transpose(1, 2).flatten(0, 3)

    def _joined(self, key: str, sections: tuple[str, ...]) -> Tensor:
        return torch.cat([self._tensors[f"{key}.{section}"] for section in sections])
