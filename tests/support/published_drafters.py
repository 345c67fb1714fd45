"""The keys of published drafters' config.json, one for each publisher's layout.

DeepSeek's follow from the training configs of its DeepSpec repository, which copy the policy's keys. z-lab's is from a
copy of the published file, and SpecForge's from its training configs. Red Hat's has the keys that its speculators
library writes, with the policy's sizes.
"""

import json

from published_models import MODELS

ROPE = {"rope_parameters": {"rope_type": "default", "rope_theta": 1000000}, "hidden_act": "silu", "rms_norm_eps": 1e-6}
SIZES = ("hidden_size", "intermediate_size", "num_attention_heads", "num_key_value_heads", "head_dim", "vocab_size")


def sizes_of(name):
    keys = MODELS[name][1]
    return ROPE | {key: keys[key] for key in (*SIZES, "max_position_embeddings") if key in keys}


def like_deepseeks(name, layers=5, **changes):
    """Return the keys of a DSpark drafter for a shipped config's model, as DeepSpec would train it."""
    depth = MODELS[name][1]["num_hidden_layers"]
    keys = sizes_of(name) | {"architectures": ["Qwen3DSparkModel"], "model_type": "qwen3", "tie_word_embeddings": False}
    keys |= {"num_hidden_layers": layers, "layer_types": ["full_attention"] * layers, "num_target_layers": depth}
    keys["target_layer_ids"] = [1 + index * (depth - 4) // 4 for index in range(5)]
    keys |= {"block_size": 7, "mask_token_id": 151669, "markov_rank": 256, "markov_head_type": "vanilla"}
    return keys | {"enable_confidence_head": True, "confidence_head_with_markov": True} | changes


_DSPARK = like_deepseeks("qwen3_4b")
_OF_BLOCKS = (
    "mask_token_id",
    "markov_rank",
    "markov_head_type",
    "enable_confidence_head",
    "confidence_head_with_markov",
)
_OF_SPECFORGE = ("target_layer_ids", *_OF_BLOCKS)
# name -> (the shipped config of its model, its keys)
DRAFTERS = {
    "deepseek-ai/dspark_qwen3_4b_block7": ("qwen3_4b", _DSPARK),
    "deepseek-ai/dflash_qwen3_4b_block7": ("qwen3_4b", _DSPARK | {"markov_rank": 0, "enable_confidence_head": False}),
    "deepseek-ai/eagle3_qwen3_4b_ttt7": (
        "qwen3_4b",
        {key: value for key, value in like_deepseeks("qwen3_4b", 1).items() if key not in (*_OF_BLOCKS, "block_size")}
        | {"architectures": ["Qwen3Eagle3Model"], "ttt_length": 7},
    ),
    "deepseek-ai/dspark_gemma4_12b_block7": (
        "gemma4_12b",
        MODELS["gemma4_12b"][1]
        | {key: _DSPARK[key] for key in (*_OF_BLOCKS, "block_size", "num_hidden_layers", "layer_types")}
        | {"architectures": ["Gemma4DSparkModel"], "mask_token_id": 4}
        | {"num_target_layers": 48, "target_layer_ids": [5, 17, 29, 41, 46], "tie_word_embeddings": False},
    ),
    "z-lab/Qwen3.5-4B-DFlash": (
        "qwen3_5_4b",
        ROPE
        | {
            "architectures": ["DFlashDraftModel"],
            "auto_map": {"AutoModel": "dflash.DFlashDraftModel"},
            "model_type": "qwen3",
            "dflash_config": {"block_size": 16, "mask_token_id": 248077, "target_layer_ids": [*range(1, 32, 4)]},
            "hidden_size": 2560,
            "intermediate_size": 9216,
            "num_hidden_layers": 6,
            "num_target_layers": 32,
            "num_attention_heads": 32,
            "num_key_value_heads": 8,
            "head_dim": 128,
            "layer_types": ["sliding_attention"] * 5 + ["full_attention"],
            "sliding_window": 4096,
            "use_sliding_window": True,
            "max_position_embeddings": 262144,
            "rope_parameters": {"rope_type": "default", "rope_theta": 10000000},
            "tie_word_embeddings": True,
            "vocab_size": 248320,
        },
    ),
    "SpecForge/qwen3-30B-A3B-eagle3": (
        "qwen3_30b_a3b",
        sizes_of("qwen3_30b_a3b")
        | {"architectures": ["LlamaForCausalLMEagle3"], "model_type": "llama", "num_hidden_layers": 1}
        | {"intermediate_size": 12288, "max_position_embeddings": 2048, "draft_vocab_size": 32000},
    ),
    "SpecForge/qwen3-4b-dspark": (
        "qwen3_4b",
        {key: value for key, value in _DSPARK.items() if key not in _OF_SPECFORGE}
        | {"architectures": ["DSparkDraftModel"], "dflash_config": {key: _DSPARK[key] for key in _OF_SPECFORGE}},
    ),
    "RedHatAI/Qwen3-32B-speculator.eagle3": (
        "qwen3_32b",
        {
            "architectures": ["Eagle3Speculator"],
            "speculators_model_type": "eagle3",
            "speculators_config": {"algorithm": "eagle3", "verifier": {"name_or_path": "Qwen/Qwen3-32B"}},
            "draft_vocab_size": 32000,
            "norm_before_residual": True,
            "target_hidden_size": None,
            "transformer_layer_config": sizes_of("qwen3_32b") | {"model_type": "llama", "num_hidden_layers": 1},
        },
    ),
}


def write_config(folder, keys):
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "config.json").write_text(json.dumps(keys))
    return folder


def drafter_folder(parent, name, **changes):
    """Return a folder with a published drafter's config.json, and no weights."""
    return write_config(parent / name.replace("/", "--"), DRAFTERS[name][1] | changes)
