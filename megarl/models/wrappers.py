"""Multimodal checkpoints, of which megarl trains the text model. vision.py has their encoders.

A wrapper exists only in folders. It is taken off when a folder is read and put on again when one is written, so that
learner, planner and weight sync see a causal LM of the text model's family, under its usual tensor names. So do the
engines, unless a run has images.
"""

import logging
from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from megarl.models.keys import READ, Family, check_keys, unknown_keys
from megarl.runtime.files import read_json
from megarl.types import UserError

TEXT, TIE = "text_config", "tie_word_embeddings"
IN_MEMORY = "model.language_model."  # the decoder in transformers' multimodal classes, as adapters must name it
_ROPE_KEYS = ("rope_theta", "rope_parameters", "rope_scaling")
_TOKENS = ("bos_token_id", "eos_token_id", "pad_token_id")  # the outer values overrule the text model's
# transformers warns of the padding token of its own default Idefics3Config, which it builds to compare others with.
logging.getLogger("transformers.configuration_utils").addFilter(lambda said: "31999), got 128002" not in str(said.msg))


@dataclass(frozen=True)
class Wrapper:
    """How the folders of a model_type hold their text model."""

    model_type: str
    architecture: str  # its class in transformers
    text_type: str  # the model_type of the text model's family
    text_architecture: str
    decoder: str  # in published files, what stands for the causal LM's "model."
    head: str  # likewise for "lm_head."
    carried: tuple[str, ...]  # the modules that aren't trained, and go into every export as they are
    silent: tuple[str, ...] = ()  # published keys beside text_config that neither transformers nor vLLM reads
    encoder: tuple[str, ...] = ()  # the carried modules that turn images into embeddings; empty: text only
    has_mrope: bool = False
    has_deepstack: bool = False
    in_memory: str = IN_MEMORY
    as_family: Callable[[dict[str, Any]], dict[str, Any]] = dict  # text_config -> the keys that its family reads
    has_own_rope: bool = False  # `as_family` changes the rotary parameters, so engines must be given the new ones
    interleaves_mrope: bool = True  # else the frequencies of time, rows and columns are three consecutive sections
    transposes_experts: bool = False  # published files stack a layer's experts as [experts, inputs, outputs]
    may_be_flat: bool = False  # the text model's keys may stand beside the others, in place of text_config
    preview: str = ""  # the model_type under which older releases of transformers have the same model
    hashes_eos: bool = False  # the text model computes with its own eos_token_id, so the outer one can't overrule it

    @property
    def config_class(self) -> Any:
        from transformers import CONFIG_MAPPING

        return CONFIG_MAPPING[self.model_type if self.model_type in CONFIG_MAPPING else self.preview or self.model_type]

    def stored_name(self, name: str) -> str:
        """Return the published name of a tensor of the text model."""
        module, _, rest = name.partition(".")
        return {"model": self.decoder, "lm_head": self.head}[module] + rest

    def carries(self, name: str) -> bool:
        return name.removeprefix("model.").partition(".")[0] in self.carried

    def text_keys(self, keys: Mapping[str, Any]) -> dict[str, Any]:
        """Return the config.json that the text model would have by itself, from the wrapper's corrected one."""
        outer = {key: keys[key] for key in _TOKENS if keys.get(key) is not None}
        if self.hashes_eos:
            outer.pop("eos_token_id", None)
        own = self.as_family(self._text(keys))
        return own | outer | {"model_type": self.text_type, "architectures": [self.text_architecture]}

    def tie_corrections(self, keys: Mapping[str, Any], has_own_head: Callable[[], bool]) -> dict[str, Any]:
        """Return the changes that make both levels of config.json agree on tied embeddings.

        The multimodal class reads the outer key, the causal LM the inner one. The outer one decides, if it is there.
        """
        from transformers import CONFIG_MAPPING

        text = self._text(keys)
        outer, inner = (kind().tie_word_embeddings for kind in (self.config_class, CONFIG_MAPPING[self.text_type]))
        tied = bool(keys.get(TIE, text.get(TIE, outer))) and not has_own_head()
        changes: dict[str, Any] = {} if keys.get(TIE, outer) == tied else {TIE: tied}
        return changes if TEXT not in keys or text.get(TIE, inner) == tied else changes | {TEXT: text | {TIE: tied}}

    def check_outer_keys(self, keys: Mapping[str, Any], text_config: Any, family: Family) -> None:
        """Raises UserError for a key beside text_config that is unknown, or that the text model would never see."""
        if TEXT not in keys:  # all others are checked as the text model's
            return
        inner = {*READ, *family.read} - {"architectures", "model_type", "transformers_weights", TIE}
        text = self._text(keys)
        text_rope = _rope_values({"rope_parameters": text_config.rope_parameters}) | _rope_values(text)
        for key in sorted(inner & keys.keys() - {"vocab_size"}):  # resizing the embeddings leaves the outer one stale
            restates_rope = key in _ROPE_KEYS and _rope_values({key: keys[key]}).items() <= text_rope.items()
            if not restates_rope and keys[key] != text.get(key, getattr(text_config, key, None)):
                raise UserError(f"config.json: {key} has no effect outside {TEXT}; move it there, or remove it")
        unknown = {f"{TEXT}.{key}": value for key, value in unknown_keys(self.text_keys(keys), family).items()}
        check_keys(keys, Family(self.model_type, self.architecture, silent=(*self._outer_keys(), *inner)), unknown)

    def _outer_keys(self) -> set[str]:
        """Return the keys that only the multimodal model has."""
        from transformers import PreTrainedConfig

        kind = self.config_class
        return {*kind().to_dict().keys() - PreTrainedConfig().to_dict().keys(), *kind.attribute_map, *self.silent}

    def _text(self, keys: Mapping[str, Any]) -> dict[str, Any]:
        if self.may_be_flat and TEXT not in keys:
            outer = self._outer_keys() - {TIE}
            return {key: value for key, value in keys.items() if key not in outer}
        if not isinstance(text := keys.get(TEXT), dict):
            raise UserError(f"a {keys.get('model_type')} model needs {TEXT}, an object with the text model's keys")
        return text


def _rope_values(keys: Mapping[str, Any]) -> dict[str, Any]:
    """Return the rotary parameters among these keys, however a release of transformers has spelled them."""
    values: dict[str, Any] = {}
    for key in _ROPE_KEYS:
        if keys.get(key) is not None:
            values |= keys[key] if isinstance(keys[key], dict) else {key: keys[key]}
    if "type" in values:
        values.setdefault("rope_type", values.pop("type"))
    return values | {"rope_type": "default"} if values.get("rope_type") == "mrope" else values


def _without_mrope(config_class: str, text: dict[str, Any], defaults: tuple[str, ...] = ()) -> dict[str, Any]:
    """Return the keys of a Qwen-VL's text model as its family's: for text, the three positions of M-RoPE are the same.

    `defaults`: further keys that transformers' `config_class` fills in differently than the family's class.
    """
    import transformers

    config = getattr(transformers, config_class)(**deepcopy(text))
    rope = dict(config.rope_parameters or {})
    rope = {key: value for key, value in rope.items() if not key.startswith("mrope_") and value != "mrope"}
    others = {key: value for key, value in text.items() if key not in ("rope_scaling", "rope_theta")}
    filled = {key: getattr(config, key) for key in ("max_position_embeddings", *defaults)}
    return others | filled | {"rope_parameters": rope}


def _as_llama(text: dict[str, Any]) -> dict[str, Any]:
    """SmolVLM's has keys of the code that trained it, which neither transformers nor vLLM reads."""
    if text.get("model_type", "llama") != "llama":
        raise UserError(f"{TEXT}.model_type={text['model_type']} is not supported in an idefics3 model; only llama")
    unread = ("neftune_noise_alpha", "perceiver_config", "pixel_shuffle_factor", "qk_layer_norms", "use_resampler")
    return {key: value for key, value in text.items() if key not in unread}


def _as_qwen3_moe(text: dict[str, Any]) -> dict[str, Any]:
    """Qwen3-VL MoE always normalises its experts' weights, and has other defaults than Qwen3 MoE."""
    sizes = ("num_hidden_layers", "num_attention_heads", "num_key_value_heads", "intermediate_size")
    routing = ("hidden_size", "moe_intermediate_size", "num_experts_per_tok", "num_local_experts")
    keys = _without_mrope("Qwen3VLMoeTextConfig", text, (*sizes, *routing))
    keys.pop("num_experts", None)  # another name for num_local_experts
    if not keys.setdefault("norm_topk_prob", True):
        raise UserError(
            "transformers ignores this model's norm_topk_prob=false, and vLLM doesn't; only true is supported"
        )
    if keys["hidden_size"] in (keys["moe_intermediate_size"], 2 * keys["moe_intermediate_size"]):
        raise UserError(
            f"moe_intermediate_size={keys['moe_intermediate_size']} makes stacked experts square, which transformers "
            "and vLLM read differently; use a size other than hidden_size and half of it"
        )
    return keys


def _as_gemma4(text: dict[str, Any]) -> dict[str, Any]:
    """The text model of Gemma 4 12B has a class of its own, without per-layer embeddings, and other defaults."""
    return {"hidden_size_per_layer_input": 0, "sliding_window": 1024, "max_position_embeddings": 262144} | text


def _as_qwen4_exp(text: dict[str, Any]) -> dict[str, Any]:
    """Qwen4's text model is its preview's, with defaults for the indexer."""
    heads = {"indexer_n_heads": 4, "indexer_kv_heads": 1, "indexer_head_dim": 256}
    return heads | {"indexer_budget": 2048, "indexer_compress_ratio": 4} | text


_GEMMA4 = Wrapper(
    "gemma4",
    "Gemma4ForConditionalGeneration",
    "gemma4_text",
    "Gemma4ForCausalLM",
    decoder=IN_MEMORY,
    head="lm_head.",
    carried=("vision_tower", "vision_embedder", "audio_tower", "embed_vision", "embed_audio"),
    silent=("eoa_token_id", "vision_soft_tokens_per_image"),
)
_QWEN3_VL = Wrapper(
    "qwen3_vl",
    "Qwen3VLForConditionalGeneration",
    "qwen3",
    "Qwen3ForCausalLM",
    decoder=IN_MEMORY,
    head="lm_head.",
    carried=("visual",),
    encoder=("visual",),
    has_mrope=True,
    has_deepstack=True,
    as_family=partial(_without_mrope, "Qwen3VLTextConfig"),
    has_own_rope=True,
)
_QWEN3_5 = IN_MEMORY, "lm_head.", ("visual", "mtp"), ("language_model_only",), ("visual",), True
_QWEN4_EXP = Wrapper(
    "qwen4_exp",
    "Qwen4ExpForConditionalGeneration",
    "qwen4_exp_text",
    "Qwen4ExpForCausalLM",
    decoder=IN_MEMORY,
    head="lm_head.",
    carried=("visual", "mtp"),
    silent=("language_model_only",),
    hashes_eos=True,
)
WRAPPERS = {
    wrapper.model_type: wrapper
    for wrapper in (
        Wrapper(
            "gemma3",
            "Gemma3ForConditionalGeneration",
            "gemma3_text",
            "Gemma3ForCausalLM",
            decoder="language_model.model.",
            head="language_model.lm_head.",
            carried=("vision_tower", "multi_modal_projector"),
        ),
        Wrapper("qwen3_5", "Qwen3_5ForConditionalGeneration", "qwen3_5_text", "Qwen3_5ForCausalLM", *_QWEN3_5),
        Wrapper(
            "qwen3_5_moe", "Qwen3_5MoeForConditionalGeneration", "qwen3_5_moe_text", "Qwen3_5MoeForCausalLM", *_QWEN3_5
        ),
        _QWEN4_EXP,
        replace(
            _QWEN4_EXP,
            model_type="qwen4_moe",
            architecture="Qwen4MoeForConditionalGeneration",
            as_family=_as_qwen4_exp,
            preview="qwen4_exp",
        ),
        _GEMMA4,
        replace(
            _GEMMA4,
            model_type="gemma4_unified",
            architecture="Gemma4UnifiedForConditionalGeneration",
            as_family=_as_gemma4,
        ),
        _QWEN3_VL,
        replace(
            _QWEN3_VL,
            model_type="qwen3_vl_moe",
            architecture="Qwen3VLMoeForConditionalGeneration",
            text_type="qwen3_moe",
            text_architecture="Qwen3MoeForCausalLM",
            as_family=_as_qwen3_moe,
            transposes_experts=True,
        ),
        Wrapper(
            "qwen2_5_vl",
            "Qwen2_5_VLForConditionalGeneration",
            "qwen2",
            "Qwen2ForCausalLM",
            decoder="model.",
            head="lm_head.",
            carried=("visual",),
            encoder=("visual",),
            has_mrope=True,
            as_family=partial(_without_mrope, "Qwen2_5_VLTextConfig", defaults=("rms_norm_eps",)),
            has_own_rope=True,
            interleaves_mrope=False,
            may_be_flat=True,
        ),
        Wrapper(
            "idefics3",
            "Idefics3ForConditionalGeneration",
            "llama",
            "LlamaForCausalLM",
            decoder="model.text_model.",
            head="lm_head.",
            carried=("vision_model", "connector"),
            encoder=("vision_model", "connector"),
            silent=("image_seq_len",),  # in SmolVLM 2.2B; the processor has its own
            in_memory="model.text_model.",
            as_family=_as_llama,
        ),
    )
}


def wrapper_of(folder: str | Path) -> Wrapper | None:
    """Return the wrapper of a Hugging Face folder; None for a text model, or without a config.json."""
    config = Path(folder) / "config.json"
    return WRAPPERS.get(str(read_json(config).get("model_type"))) if config.is_file() else None


def engine_overrides(
    folder: str | Path, changes: dict[str, Any], **of_text_model: Any
) -> dict[str, Any] | Callable[[Any], Any]:
    """Return vLLM's hf_overrides for these changes to config.json, and further ones to the text model's keys.

    Of a wrapper, vLLM gets only the text model's configuration: it builds no vision tower and loads no processor.
    """
    from transformers import CONFIG_MAPPING

    if (wrapper := wrapper_of(folder)) is None:
        # vLLM reads aliases itself.
        return {key: value for key, value in changes.items() if key != "model_type"} | of_text_model
    keys = {TIE: CONFIG_MAPPING[wrapper.text_type]().tie_word_embeddings}  # Qwen3-VL's own class has no such key
    keys |= wrapper.text_keys(read_json(Path(folder) / "config.json") | changes)
    further = {key: value for key, value in changes.items() if key != TEXT}
    rope = ("rope_parameters",) if wrapper.has_own_rope else ()
    named = ("architectures", TIE, *_TOKENS, *rope)
    return partial(_unwrap, further | {key: keys[key] for key in named if key in keys} | of_text_model)


def _unwrap(changes: dict[str, Any], hf_config: Any) -> Any:
    text_config = hf_config.get_text_config()
    text_config.update(changes)
    return text_config
