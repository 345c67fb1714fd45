"""Where transformers' tensors are in a Megatron model."""

import re

import torch
from torch import Tensor

LINEAR = {
    **{f"{hf}.{x}_proj": "self_attention.linear_qkv" for hf in ("self_attn", "mixer") for x in "qkv"},
    "self_attn.qkv_proj": "self_attention.linear_qkv",
    "mlp.gate_up_proj": "mlp.linear_fc1",
    "shared_mlp.input_linear": "mlp.linear_fc1",
    "shared_mlp.output_linear": "mlp.linear_fc2",
    "mixer.o_proj": "self_attention.linear_proj",
    "mixer.in_proj": "self_attention.in_proj",
    "self_attn.o_proj": "self_attention.linear_proj",
    "self_attn.q_b_proj": "self_attention.linear_q_up_proj",
    "self_attn.kv_b_proj": "self_attention.linear_kv_up_proj",
    **{f"linear_attn.in_proj_{x}": "self_attention.in_proj" for x in ("qkv", "z", "b", "a")},
    "linear_attn.out_proj": "self_attention.out_proj",
    **{
        f"{hf}.{x}_proj": f"{megatron}.linear_fc{number}"
        for hf in ("mlp", "mlp.shared_expert", "mlp.shared_experts", "mixer", "mixer.shared_experts")
        for megatron in ["mlp.shared_experts" if "shared" in hf else "mlp"]
        for x, number in (("gate", 1), ("up", 1), ("down", 2))
    },
}
SECTIONS = {
    "in_proj_qkv": ("query", "key", "value"),
    "in_proj": ("z", "x", "B", "C", "dt"),
    "in_proj_z": ("z",),
    "in_proj_b": ("beta",),
    "in_proj_a": ("alpha",),
}
GATE = {
    "hc_norm": "norm",
    "input_mix_weight_down": "down",
    "input_mix_weight_up": "up",
    "block_inject_weight": "inject",
}
NGRAMS = ("key_proj", "value_proj", "norm_key", "norm_query", "norm_conv")
OUTSIDE_LAYERS = {
    "embed_tokens.weight": "embedding.word_embeddings.weight",
    "norm.weight": "decoder.final_layernorm.weight",
    "norm_f.weight": "decoder.final_layernorm.weight",
    "embed_tokens_per_layer.weight": "embedding.per_layer.embedding.weight",
    "per_layer_model_projection.weight": "embedding.per_layer.projection.weight",
    "per_layer_projection_norm.weight": "embedding.per_layer.norm.weight",
    "lm_head.weight": "output_layer.weight",
    **{f"hyper_connection_mixer.{hf}.weight": f"decoder.final_layernorm.{name}.weight" for hf, name in GATE.items()},
}
MLP_NORM = ("mlp.linear_fc1.layer_norm_weight", "pre_mlp_layernorm.weight")
MIXER_NORM = ("input_layernorm.weight", *(f"self_attention.{x}.layer_norm_weight" for x in ("linear_qkv", "in_proj")))
# A layer's other tensors. The first of the names that a checkpoint has is the one.
OTHERS = {
    "input_layernorm.weight": MIXER_NORM,
    "norm.weight": (*MIXER_NORM, *MLP_NORM),
    **{f"mixer.{name}": (f"self_attention.{name}",) for name in ("A_log", "D", "dt_bias")},
    "mixer.norm.weight": ("self_attention.norm_weight",),
    "mixer.out_proj.weight": ("self_attention.linear_out.weight",),
    **{f"mixer.fc{i}_latent_proj.weight": (f"mlp.fc{i}_latent_proj.weight",) for i in (1, 2)},
    **{f"attn_hyper_connection.{hf}.weight": (f"attention_gate.{name}.weight",) for hf, name in GATE.items()},
    **{f"mlp_hyper_connection.{hf}.weight": (f"mlp_gate.{name}.weight",) for hf, name in GATE.items()},
    **{f"ple.{name}.weight": (f"ngrams.{name}.weight",) for name in NGRAMS},
    "ple.conv1d.weight": ("ngrams.taps",),
    "router.scale": ("mlp.norm_before_router.weight",),
    "router.per_expert_scale": ("mlp.expert_scale.weight",),
    "pre_feedforward_layernorm_2.weight": ("mlp.norm_before_routed.weight",),
    "post_feedforward_layernorm_1.weight": ("mlp.norm_behind_shared.weight",),
    "post_feedforward_layernorm_2.weight": ("mlp.norm_behind_routed.weight",),
    "per_layer_input_gate.weight": ("per_layer_gate.weight",),
    "per_layer_projection.weight": ("per_layer_output.weight",),
    "post_per_layer_input_norm.weight": ("per_layer_norm.weight",),
    "post_attention_layernorm.weight": ("norm_behind_self_attention.weight", *MLP_NORM),
    "pre_feedforward_layernorm.weight": ("mlp.norm_before_shared.weight", *MLP_NORM),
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
    "(mlp.gate|mlp.router|mixer.gate|router.proj).weight": ("mlp.router.weight",),
    "mlp.router.bias": ("mlp.router.bias",),
    "mlp.shared_expert_gate.weight": ("mlp.shared_experts.gate_weight",),
    "(mlp.|mixer.)?experts.(gate_)?up_proj": ("mlp.experts.experts.linear_fc1.weight",),
    "mlp.experts.gate_up_proj_bias": ("mlp.experts.experts.linear_fc1.bias",),
    "(mlp.|mixer.)?experts.down_proj": ("mlp.experts.experts.linear_fc2.weight",),
    "mlp.experts.down_proj_bias": ("mlp.experts.experts.linear_fc2.bias",),
}


def linear_layer(name: str, names) -> str | None:
    """The layer that has the matrix or bias of this name, one of `names`, unless it is an expert's or a router's."""
    found = re.fullmatch(r"layers\.(\d+)\.(.+)\.(weight|bias)", name)
    if not found or found[2] not in LINEAR:
        return None
    if found[2].startswith("mlp.") and f"layers.{found[1]}.router.scale" in names:  # Gemma 4's MLP beside experts
        return f"decoder.layers.{found[1]}.{LINEAR[found[2].replace('mlp.', 'mlp.shared_experts.')]}"
    is_latent = found[2] == "self_attn.q_proj" and f"layers.{found[1]}.self_attn.kv_b_proj.weight" in names
    return f"decoder.layers.{found[1]}.{'self_attention.linear_q_proj' if is_latent else LINEAR[found[2]]}"


def expert_layer(name: str) -> str | None:
    """The layer that has these stacked matrices of routed experts."""
    found = re.fullmatch(r"layers\.(\d+)\.(?:mlp\.|mixer\.)?experts\.(gate_up|up|down)_proj", name)
    return found and f"decoder.layers.{found[1]}.mlp.experts.linear_fc{1 + (found[2] == 'down')}"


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
        if name.endswith((".a", ".delta")):
            return self._tensors[name]
        if name.endswith(".b") and (layer := expert_layer(name.removesuffix(".b"))):
            parts = self._tensors[f"{layer}.b"]  # [experts, gate and up, features, rank]
            return (parts.transpose(1, 2) if self._config.model_type == "gpt_oss" else parts).flatten(1, 2)
        if layer := linear_layer(matrix := name.removesuffix(".b"), self._weights):
            return self._rows(f"{layer}.{name.rpartition('.')[2]}", matrix)
        _, number, own = name.split(".", 2)
        prefix = f"decoder.layers.{number}."
        if own == "linear_attn.conv1d.weight":
            return self._joined(f"{prefix}self_attention.conv1d.weight", SECTIONS["in_proj_qkv"])
        if own.startswith("mixer.conv1d."):
            return self._joined(f"{prefix}self_attention.conv_{own.rpartition('.')[2]}", ("x", "B", "C"))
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
        if part in ("gate_proj", "up_proj") and ".mixer." not in name:
            return whole.chunk(2)[part == "up_proj"]
        if part == "qkv_proj":
            heads = whole.unflatten(0, (self._config.num_key_value_heads, -1))
            size = self._config.hidden_size // self._config.num_attention_heads
            return torch.cat([rows.flatten(0, 1) for rows in heads.tensor_split([-2 * size, -size], dim=1)])
        others = [other for other in ("k_proj", "v_proj") if name.replace(part, other) in self._weights]
        if ".linear_qkv." not in key or not others:
            return whole
        config = self._config
        config = config.per_layer_config[int(name.split(".")[1])] if "gemma4" in config.model_type else config
        groups = config.num_key_value_heads  # each has its queries, their gates if any, its key and its value
        size = len(self._weights[name.replace(part, "k_proj")]) // groups
        heads = whole.unflatten(0, (groups, -1, size))
        if part != "q_proj":
            return heads[:, others.index(part) - len(others)].flatten(0, 1)
        queries = heads[:, : -len(others)].unflatten(1, (-1, config.num_attention_heads // groups))
        return queries.transpose(1, 2).flatten(0, 3)

    def _joined(self, key: str, sections: tuple[str, ...]) -> Tensor:
        return torch.cat([self._tensors[f"{key}.{section}"] for section in sections])
