"""Check that all keys of a config.json and their values are understood, so that none is ignored in silence.

A known key is read into the `Architecture` (or by transformers, for the rotary frequencies), or doesn't affect what the
model computes, or is allowed only at the values that mean what the family computes anyway.
"""

import json
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Any

from megarl.types import UserError

READ = {
    "architectures",
    "auto_map",  # by `Family.replaces`
    "head_dim",
    "hidden_act",
    "hidden_size",
    "intermediate_size",
    "layer_types",
    "max_position_embeddings",
    "model_type",
    "num_attention_heads",
    "num_hidden_layers",
    "num_key_value_heads",
    "rms_norm_eps",
    "rope_parameters",
    "rope_scaling",
    "rope_theta",
    "tie_word_embeddings",
    "transformers_weights",
    "vocab_size",
}
SIZES = (
    "hidden_size",
    "intermediate_size",
    "max_position_embeddings",
    "num_attention_heads",
    "num_hidden_layers",
    "num_key_value_heads",
    "rms_norm_eps",
    "vocab_size",
    "head_dim",  # may follow from other keys
)
SILENT = {
    "attn_implementation",
    "dtype",  # model.precision decides
    "gradient_checkpointing",  # learner.recompute decides
    "initializer_range",
    "is_llama_config",
    "max_sequence_length",
    "max_window_layers",  # use_sliding_window decides
    "model_max_length",
    "model_name",  # Unsloth's record of the base model
    "pretraining_tp",  # only slices the same matrix products
    "sep_token_id",
    "sliding_window",  # use_sliding_window decides
    "tokenizer_class",
    "torch_dtype",
    "transformers.js_config",
    "unk_token_id",
    "unsloth_fixed",
    "unsloth_version",
    "use_flash_attention_2",
    "use_flash_attn",
    # transformers 4.52 to 4.57 copy these into the configuration of Qwen2.5-VL's text model.
    "image_token_id",
    "video_token_id",
    "vision_end_token_id",
    "vision_start_token_id",
    "vision_token_id",
}
FIXED: dict[str, tuple[Any, ...]] = {
    "attention_dropout": (0, None),
    "hidden_act": ("silu",),
    "hidden_dropout": (0, None),
    "partial_rotary_factor": (1, None),
    "quantization_config": (None,),
    "rope_interleaved": (False, None),
    "shared_expert_intermediate_size": (0, None),
    "use_mrope": (False, None),
    "use_sliding_window": (False, None),
    # Written by older versions of transformers for every model.
    "add_cross_attention": (False,),
    "cross_attention_hidden_size": (None,),
    "finetuning_task": (None,),
    "is_decoder": (False,),
    "prefix": (None,),
    "pruned_heads": ({},),
    "task_specific_params": (None,),
    "tf_legacy_loss": (False,),
    "tie_encoder_decoder": (False,),
    "torchscript": (False,),
    "use_bfloat16": (False,),
}
LONG_ROPE_FACTORS = ("short_factor", "long_factor")  # lists, with a divisor for each frequency
ROPE = {
    "default": {"rope_theta"},
    "linear": {"rope_theta", "factor"},
    "yarn": {"rope_theta", "factor", "beta_fast", "beta_slow", "original_max_position_embeddings"},
    "llama3": {
        "rope_theta",
        "factor",
        "high_freq_factor",
        "low_freq_factor",
        "original_max_position_embeddings",
    },
}


@dataclass(frozen=True)
class Experts:
    """MLPs in a layer, of which a router chooses some for each token."""

    count: int
    per_token: int
    ffn_hidden_size: int
    normalised: bool  # the weights of the chosen experts add up to 1
    first_layer: int = 0  # the layers before it have an MLP instead
    shared_ffn_hidden_size: int = 0  # size of an MLP beside them, through which every token goes
    biased: bool = False  # scores are sigmoids; a bias for each expert affects only which are chosen
    scale: float = 1.0  # factor on the weights of the chosen experts
    clamp: float | None = None  # limit of gates and values, as in gpt-oss, whose files have one tensor for all experts

    def __post_init__(self) -> None:
        if self.normalised and self.per_token == 1:
            raise UserError(
                "config.json: Megatron can't normalise the weight of a single expert (num_experts_per_tok=1, or "
                "top_k_experts=1); only 2 or more experts per token are supported"
            )


@dataclass(frozen=True)
class Family:
    """What all models of a model_type have in common that isn't in their config.json."""

    model_type: str
    architecture: str  # its class in transformers
    qkv_bias: bool | str = False  # on queries, keys and values; a string: the key that says whether
    qk_norm: bool | str = False  # on each head's queries and keys, before they are rotated
    own_head_dim: bool = True  # head_dim may differ from hidden_size / num_attention_heads
    sinks: bool = False  # short for the `decoder` and `layer_types` of gpt-oss
    windows: bool = False  # layer_types says which layers see only the last sliding_window tokens
    gemma: bool = False  # short for the `decoder`, `layer_types` and `rope_per_layer_type` of Gemma 3
    experts: Callable[[Any], Experts | None] | None = None  # reads them from a transformers configuration
    read: tuple[str, ...] = ()  # further keys that this family reads
    silent: tuple[str, ...] = ()  # further keys that don't affect what it computes
    fixed: Mapping[str, tuple[Any, ...]] = field(default_factory=dict)  # keys understood at these values only
    decoder: type[Any] | None = None  # its subclass of `Architecture`, if its layers differ from the common decoder's
    layer_types: tuple[str, ...] = ("full_attention",)  # the pattern that this key must repeat; empty: any
    rope_per_layer_type: bool = False  # rope_parameters has an entry for each type of layer
    implied: Mapping[str, Any] = field(default_factory=dict)  # what transformers assumes, and vLLM must be told
    remote_classes: tuple[str, ...] = ()  # in published auto_maps: transformers' own classes compute the same
    aliases: tuple[str, ...] = ()  # other published model_types of this model, which vLLM knows and transformers not
    rope_types: Mapping[str, set[str]] = field(default_factory=dict)  # beside those of ROPE, with their keys
    stored_prefixes: Mapping[str, str] = field(default_factory=dict)  # of tensors in a causal LM -> in published files
    # Settings with which every release of transformers computes what vLLM and the learner do.
    in_transformers: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if self.sinks or self.gemma:
            object.__setattr__(self, "layer_types", () if self.gemma else ("sliding_attention", "full_attention"))
            object.__setattr__(self, "rope_per_layer_type", self.gemma)

    def replaces(self, auto_map: Any) -> bool:
        """Return whether transformers' own classes stand in for all the remote code that an auto_map names."""
        names = auto_map.values() if isinstance(auto_map, dict) else [None]
        return all(str(name).rpartition("--")[2] in self.remote_classes for name in names)  # after any ORG/NAME--

    def stored_name(self, name: str) -> str:
        """Return the published name of a tensor."""
        prefix = next((prefix for prefix in self.stored_prefixes if name.startswith(prefix)), None)
        return name if prefix is None else self.stored_prefixes[prefix] + name.removeprefix(prefix)

    def ropes(self, hf_config: Any) -> list[Mapping[str, Any]]:
        """Return a configuration's sets of rotary parameters."""
        parameters = hf_config.rope_parameters or {}
        return list(parameters.values()) if self.rope_per_layer_type else [parameters]


def check_keys(config: Mapping[str, Any], family: Family, nested_unknown: Mapping[str, Any] | None = None) -> None:
    """Raises UserError for the keys of a config.json that aren't understood, or for a value that isn't.

    `nested_unknown`: the unknown keys of a nested configuration, which are listed with these.
    """
    check_values(config, family)
    if unknown := unknown_keys(config, family) | dict(nested_unknown or {}):
        raise UserError(
            f"config.json: {_are_unknown(unknown)} for a {family.model_type} model; "
            "remove what doesn't change the model's outputs"
        )
    _check_rope_spelling(config)


def unknown_keys(config: Mapping[str, Any], family: Family) -> dict[str, Any]:
    known = READ | _silent() | _fixed_of(family).keys() | {*family.read, *family.silent}
    return {key: value for key, value in config.items() if key not in known and not key.startswith("_")}


def _are_unknown(keys: Mapping[str, Any]) -> str:
    listed = ", ".join(f"{key}={_shown(value)}" for key, value in keys.items())
    return f"{listed} is an unknown key" if len(keys) == 1 else f"{listed} are unknown keys"


def check_values(config: Mapping[str, Any], family: Family) -> None:
    """Raises UserError if a key of the configuration has a value that this family can't represent."""
    fixed = _fixed_of(family) | {"architectures": ([family.architecture],)}
    for key, values in fixed.items():
        if key in config and key not in family.read and config[key] not in values:
            _refuse(family, key, config[key], values)
    layers, kinds = config.get("layer_types") or [], family.layer_types
    if kinds and any(layer != kinds[i % len(kinds)] for i, layer in enumerate(layers)):
        _refuse(family, "layer_types", layers, ([*kinds, "..."],))


def check_rope(parameters: Mapping[str, Any], family: Family) -> None:
    """Raises UserError for rotary parameters, as transformers reads them, that change more than the frequencies."""
    kind, kinds = parameters.get("rope_type", "default"), ROPE | dict(family.rope_types)
    # YaRN's factor applies to whole queries and keys: also to dimensions that aren't rotated, and in layers whose
    # frequencies aren't scaled. A family that names it in its `rope_types` applies it as transformers does.
    is_uneven = "partial_rotary_factor" in family.read or family.rope_per_layer_type
    if kind == "yarn" and is_uneven and kind not in family.rope_types:
        _refuse(family, "rope_type", kind, kinds.keys() - {"yarn"})
    if kind not in list(kinds):  # a list, for the value may not be hashable
        _refuse(family, "rope_type", kind, kinds)
    unknown = {}
    for key, value in parameters.items():
        if key in kinds[kind]:
            numbers = value if key in LONG_ROPE_FACTORS and isinstance(value, list) else [value]
            if not all(isinstance(number, int | float) and 0 < number < float("inf") for number in numbers):
                raise UserError(f"config.json: {key}={_shown(value)} of rope_type {kind} is not a number above 0")
        elif key not in ("rope_type", "type", *family.read) and value not in (None, 1):
            unknown[key] = value
    if unknown:
        instead = f"understood: {', '.join(sorted(kinds[kind]))}"
        if [*unknown] == ["attn_factor"]:  # in DeepSeek-R1-0528-Qwen3-8B
            instead = 'if it undoes yarn\'s own factor, write "attention_factor": 1 in its place'
        raise UserError(f"config.json: {_are_unknown(unknown)} for rope_type {kind}; {instead}")


def check_sizes(hf_config: Any, keys: Collection[str] = SIZES) -> None:
    """Raises UserError for sizes that no model has. Those that are null follow from others."""
    for key in keys:
        value = getattr(hf_config, key, None)
        if value is not None and not 0 < value < float("inf"):
            raise UserError(f"config.json: {key}={_shown(value)} is not a number above 0")


def _check_rope_spelling(config: Mapping[str, Any]) -> None:
    """Raises UserError if the old and new names of a value disagree: readers differ in which they prefer."""
    nested = config.get("rope_scaling") or config.get("rope_parameters") or {}
    theta = {"rope_theta": config["rope_theta"]} if "rope_theta" in config else {}  # transformers 4 keeps it apart
    for old, new, ours, theirs in (
        ("rope_scaling", "rope_parameters", theta | nested, theta | (config.get("rope_parameters") or nested)),
        ("rope_theta", "rope_parameters", config.get("rope_theta"), nested.get("rope_theta")),
        ("type", "rope_type", nested.get("type"), nested.get("rope_type")),
    ):
        if ours is not None and theirs is not None and ours != theirs:
            raise UserError(f"config.json: {old}={_shown(ours)} and {new} ({_shown(theirs)}) differ; keep one of them")


@cache
def _silent() -> set[str]:
    """Return SILENT and the keys of a generation configuration, which was once part of the model's."""
    from transformers import GenerationConfig

    return SILENT | GenerationConfig().to_dict().keys()


@cache
def _fixed() -> dict[str, tuple[Any, ...]]:
    """Return FIXED and the keys that transformers may write for any model, at their defaults."""
    from transformers import PreTrainedConfig

    base = json.loads(json.dumps(PreTrainedConfig().to_dict()))
    others = base.keys() - READ - _silent()
    return FIXED | {key: (base[key],) for key in others if not key.startswith("_")}


def _fixed_of(family: Family) -> dict[str, tuple[Any, ...]]:
    """Return the keys that are understood at certain values only, including those that restate a trait of a family."""
    traits = {"qkv_bias": family.qkv_bias, "use_qk_norm": family.qk_norm}
    return _fixed() | {key: (value,) for key, value in traits.items() if isinstance(value, bool)} | dict(family.fixed)


def _refuse(family: Family, key: str, value: Any, allowed: Collection[Any]) -> None:
    wanted = " or ".join(_shown(choice) for choice in allowed)
    if key == "sliding_window":
        wanted += f", which computes the same if max_position_embeddings is at most {_shown(value)}"
    raise UserError(
        f"config.json: this {family.model_type} model's {key}={_shown(value)} is not supported; only {wanted}"
    )


def _shown(value: Any) -> str:
    text = json.dumps(value, default=str)
    return text if len(text) <= 80 else text[:77] + "..."
