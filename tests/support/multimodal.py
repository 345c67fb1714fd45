"""Put a tiny text model into a multimodal checkpoint, as transformers writes one."""

import json
import re
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file

_QWEN_VISION = {"depth": 1, "hidden_size": 16, "intermediate_size": 24, "num_heads": 2, "patch_size": 4}
_QWEN = {"vision_config": _QWEN_VISION | {"num_position_embeddings": 16, "out_hidden_size": 128}}
_SIGLIP = {"hidden_size": 16, "intermediate_size": 24, "num_attention_heads": 2, "num_hidden_layers": 1}
_WINDOWS = {"window_size": 16, "fullatt_block_indexes": [1]}
_GEMMA4_VISION = {"num_key_value_heads": 2, "head_dim": 8, "patch_size": 4, "position_embedding_size": 16}
_UNIFIED_VISION = {"mm_embed_dim": 16, "mm_posemb_size": 16, "output_proj_dims": 16, "patch_size": 4}
OUTER = {
    "gemma3": {
        "vision_config": _SIGLIP | {"image_size": 16, "patch_size": 4, "vision_use_head": False},
        "mm_tokens_per_image": 4,
    },
    "qwen3_5": _QWEN,
    "qwen3_5_moe": _QWEN,
    "qwen4_exp": _QWEN,
    "qwen4_moe": _QWEN,
    "qwen3_vl": {"vision_config": _QWEN["vision_config"] | {"depth": 4, "deepstack_visual_indexes": [0, 1, 2]}},
    "qwen2_5_vl": {"vision_config": _QWEN_VISION | {"depth": 2, "out_hidden_size": 128} | _WINDOWS},
    "gemma4": {"vision_config": _SIGLIP | _GEMMA4_VISION, "audio_config": None},
    "gemma4_unified": {"vision_config": _UNIFIED_VISION, "audio_config": None},
    "idefics3": {"vision_config": _SIGLIP | {"image_size": 16, "patch_size": 4}, "pad_token_id": 0},
}
OUTER["qwen3_vl_moe"] = OUTER["qwen3_vl"]
MROPE = {"qwen2_5_vl": {"mrope_section": [6, 5, 5], "rope_theta": 100.0}}
MROPE |= dict.fromkeys(("qwen3_vl", "qwen3_vl_moe"), MROPE["qwen2_5_vl"] | {"mrope_interleaved": True})
PROCESSOR = "preprocessor_config.json"


def wrap(folder: Path, model_type: str) -> Path:
    """Replace the text model in `folder`. Qwen3.5 also gets MTP tensors, which transformers doesn't know."""

    from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

    text = AutoModelForCausalLM.from_pretrained(folder)
    keys = {key: value for key, value in text.config.to_diff_dict().items() if key != "architectures"}
    if model_type in (*MROPE, "gemma4_unified"):  # whose text models have a type of their own
        keys = {key: value for key, value in keys.items() if key != "model_type"}
        keys["rope_parameters"] |= MROPE.get(model_type, {})
    tied = text.config.tie_word_embeddings
    saved_as = "qwen4_exp" if model_type == "qwen4_moe" else model_type  # which every tested release has
    config = AutoConfig.for_model(saved_as, text_config=keys, tie_word_embeddings=tied, **OUTER[model_type])
    model = AutoModelForImageTextToText.from_config(config)
    with torch.no_grad():
        for param in model.parameters():
            param.normal_(0, 0.1)
    model.get_decoder().load_state_dict(text.model.state_dict())
    model.lm_head.load_state_dict(text.lm_head.state_dict())
    (file := folder / "model.safetensors").unlink()
    model.save_pretrained(folder)
    if model_type.startswith(("qwen3_5", "qwen4")):
        mtp = {"mtp.fc.weight": torch.randn(8, 16), "mtp.layers.0.input_layernorm.weight": torch.randn(8)}
        tensors = {name: tensor.clone() for name, tensor in load_file(file).items()}
        save_file(tensors | mtp, file, metadata={"format": "pt"})
    (folder / PROCESSOR).write_text('{"do_resize": true}')
    return folder


def as_gemma_is_published(folder: Path) -> Path:
    """Keep only the keys of text_config that differ from their defaults; scale RoPE in the spelling of 2025."""
    from transformers import Gemma3TextConfig

    keys, defaults = json.loads((folder / "config.json").read_text()), Gemma3TextConfig().to_dict()
    text = {key: value for key, value in keys["text_config"].items() if value != defaults.get(key)}
    text = {key: value for key, value in text.items() if key not in ("layer_types", "sliding_window_pattern")}
    text |= {"model_type": "gemma3_text", "rope_scaling": {"factor": 8.0, "rope_type": "linear"}}
    keys = {key: value for key, value in keys.items() if (key, value) != ("tie_word_embeddings", True)}
    (folder / "config.json").write_text(json.dumps(keys | {"text_config": text, "eos_token_id": [1]}, indent=2))
    return folder


def as_qwen4_is_published(folder: Path, always: bool = False) -> Path:
    """Rename its preview's classes, if this release of transformers can load the result."""
    from transformers import CONFIG_MAPPING

    if not always and "qwen4_moe" not in CONFIG_MAPPING:
        return folder
    text = (folder / "config.json").read_text().replace("qwen4_exp", "qwen4_moe").replace("Qwen4Exp", "Qwen4Moe")
    (folder / "config.json").write_text(text.replace("indexed_attention", "full_attention"))
    return folder


def unwrapped(name: str) -> str:
    """A tensor's name in the text model by itself."""
    name = re.sub(r"^backbone\.", "model.", name).replace("model.embeddings.", "model.embed_tokens.")
    return re.sub(r"model\.(language|text)_model\.", "model.", name).removeprefix("language_model.")


def is_untrained(name: str) -> bool:
    modules = ("vision_tower.", "multi_modal_projector.", "visual.", "mtp.", "vision_model.", "connector.")
    modules += ("embed_vision.", "vision_embedder.")
    return name.removeprefix("model.").startswith(modules)


def keep_text_weights(folder: Path) -> None:
    """Rewrite a folder's weights as those of its text model alone."""

    tensors = load_file(file := folder / "model.safetensors")
    save_file({unwrapped(name): tensors[name].clone() for name in tensors if not is_untrained(name)}, file)
