"""The frozen EAGLE-3, DFlash or DSpark model of rollout.drafter, read from any of its publishers' layouts.

A drafter is a few decoder layers that read the outputs of some of the policy's layers. EAGLE-3 runs once for each
draft. DFlash and DSpark draft a whole block in one pass.
"""

from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from megarl.models.architecture import Architecture
from megarl.models.storage.hub import download, is_hub_id
from megarl.runtime.files import read_json
from megarl.types import UserError

WEIGHT_FILES = ("*.safetensors", "pytorch_model*.bin", "mask_embedding.pt")
DSPARK_CLASSES = ("DSparkDraftModel", "Qwen3DSparkModel", "Gemma4DSparkModel")  # DeepSeek's DFlash names them too
EAGLE_CLASSES = {"llama": "Eagle3LlamaForCausalLM", "qwen3": "Eagle3Qwen3ForCausalLM"}  # in vLLM, by model_type
USUAL_DRAFTS = {"eagle3": 3, "dflash": 7, "dspark": 7}  # each further draft costs EAGLE-3 one more pass


@dataclass(frozen=True)
class DraftModel:
    folder: Path
    method: str  # as vLLM calls it
    arch: Architecture  # of its layers, with the vocabulary of its output layer
    policy_sizes: dict[str, int]  # fields of the Architecture that it was trained on
    policy_layers: tuple[int, ...]  # it reads the hidden states after so many layers; empty: vLLM's choice of three
    block: int | None  # the drafts of its one pass; None for EAGLE-3
    markov_rank: int  # of DSpark's bias on a draft's logits, from the draft before it
    shares_embeddings: bool  # it has neither an embedding nor an output layer of its own
    hf_overrides: dict[str, Any]  # what vLLM must be told besides config.json

    @property
    def input_features(self) -> int:
        return (len(self.policy_layers) or 3) * self.policy_sizes["hidden_size"]


def drafter_folder(name: str, *, weights: bool = True) -> Path:
    if is_hub_id(name):
        return download(name, "rollout.drafter=", weights=weights, weight_files=WEIGHT_FILES)
    return Path(name)


def method_of(keys: dict[str, Any]) -> str | None:
    """Return vLLM's method for the keys of a config.json; None unless they are those of a supported drafter."""
    if kind := keys.get("speculators_model_type"):
        return kind if kind in USUAL_DRAFTS else None
    model_class = str((keys.get("architectures") or [""])[0])
    if "Eagle3" in model_class or (model_class == "LlamaForCausalLM" and "draft_vocab_size" in keys):
        return "eagle3"
    return {"DFlashDraftModel": "dflash", **dict.fromkeys(DSPARK_CLASSES, "dspark")}.get(model_class)


@cache
def read_drafter(name: str) -> DraftModel:
    folder = drafter_folder(name, weights=False)
    if not (folder / "config.json").is_file():
        raise UserError(f"rollout.drafter={name} has no config.json; name a drafter's Hugging Face folder or hub id")
    keys = read_json(folder / "config.json")
    method = method_of(keys)
    if not method:
        kind = keys.get("speculators_model_type") or keys.get("architectures")
        raise UserError(f"rollout.drafter={name} is {kind}; use an EAGLE-3, DFlash or DSpark drafter")
    layer_type = keys.get("transformer_layer_config", keys).get("model_type")
    if method == "eagle3" and layer_type not in EAGLE_CLASSES:
        raise UserError(f"rollout.drafter={name}: vLLM has no EAGLE-3 of {layer_type} layers; use another drafter")
    if keys.get("quantization_config"):
        raise UserError(f"rollout.drafter={name} is quantized; use the drafter's unquantized checkpoint")
    try:
        return _from_keys(folder, method, keys)
    except (KeyError, TypeError, ValueError) as error:
        raise UserError(
            f"rollout.drafter={name}: config.json lacks a key or has a wrong value ({error}); use the published file"
        ) from None


def _from_keys(folder: Path, method: str, outer: dict[str, Any]) -> DraftModel:
    """Red Hat's speculators library nests the layers' keys. z-lab, SpecForge and NVIDIA nest the method's."""
    nested = outer.get("dflash_config") or outer.get("eagle_config") or {}
    keys = outer | outer.get("transformer_layer_config", {}) | nested
    is_speculator = "speculators_model_type" in outer
    counts = outer.get("aux_hidden_state_layer_ids") or outer.get("eagle_aux_hidden_state_layer_ids")
    indices = keys.get("target_layer_ids") or nested.get("eagle_aux_hidden_state_layer_ids") or ()
    policy_layers = tuple(map(int, counts or (index + 1 for index in indices)))
    sizes = {"hidden_size": keys.get("target_hidden_size") or keys["hidden_size"], "vocab_size": keys["vocab_size"]}
    if "num_target_layers" in keys:
        sizes["num_layers"] = keys["num_target_layers"]

    block = None
    if method == "eagle3":
        hf_overrides: dict[str, Any] = {"architectures": [EAGLE_CLASSES[keys["model_type"]]]}
        if policy_layers:
            hf_overrides["eagle_aux_hidden_state_layer_ids"] = [*policy_layers]
            hf_overrides["num_aux_hidden_states"] = len(policy_layers)
    else:
        hf_overrides = nested if method == "dspark" else {}  # vLLM reads DSpark's keys only at the top
        drafts_at_anchor = keys.get("sample_from_anchor", method == "dspark" and not is_speculator)
        block = int(keys["block_size"]) - (not drafts_at_anchor)
        if not policy_layers or "mask_token_id" not in keys:
            raise KeyError("mask_token_id" if policy_layers else "target_layer_ids")
    arch, markov_rank = _layers(keys), int(keys.get("markov_rank") or 0)
    shares_embeddings = "dflash_config" in outer and arch.vocab_size == keys["vocab_size"]
    return DraftModel(folder, method, arch, sizes, policy_layers, block, markov_rank, shares_embeddings, hf_overrides)


def _layers(keys: dict[str, Any]) -> Architecture:
    """Return the sizes of the drafter's layers. Those of Gemma 4's drafters are like its global ones."""
    heads = int(keys["num_attention_heads"])
    windowed = tuple(kind == "sliding_attention" for kind in keys.get("layer_types") or ())
    return Architecture(
        num_layers=int(keys["num_hidden_layers"]),
        hidden_size=int(keys["hidden_size"]),
        ffn_hidden_size=int(keys["intermediate_size"]),
        num_attention_heads=heads,
        num_query_groups=int(keys.get("num_global_key_value_heads") or keys.get("num_key_value_heads") or heads),
        head_dim=int(keys.get("global_head_dim") or keys.get("head_dim") or keys["hidden_size"] // heads),
        vocab_size=int(keys.get("draft_vocab_size") or keys["vocab_size"]),
        max_position_embeddings=int(keys["max_position_embeddings"]),
        norm_eps=keys.get("rms_norm_eps", 1e-6),
        qkv_bias=False,
        qk_norm=False,
        tied_embeddings=True,  # counts the output layer alone: the embedding has the policy's vocabulary
        window=keys.get("sliding_window") if any(windowed) else None,
        windowed=windowed,
    )
