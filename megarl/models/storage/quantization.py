"""Recognise a quantized checkpoint by its config.json: the formats that can be dequantized, and those that can't."""

import json
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from megarl.models.storage.hub import pinned_name
from megarl.runtime.files import read_json
from megarl.types import UserError

KEYS = ("quantization_config", "compression_config")  # the latter: early compressed-tensors
Block = tuple[int, int]  # rows and columns that share a scale; 0: all of them
PER_TENSOR, PER_CHANNEL = (0, 0), (1, 0)
FP8 = ("F8_E4M3", "F8_E5M2")  # in safetensors


@dataclass(frozen=True)
class Quantization:
    name: str  # FP8 or MXFP4
    blocks: tuple[Block, ...] = ()  # FP8: those that a matrix's scales may be for


def is_quantized(folder: Path) -> bool:
    return _settings(folder) is not None


def without_quantization(keys: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys that config.json has once the model is dequantized."""
    own = {key: value for key, value in keys.items() if key not in KEYS}
    text = own.get("text_config")
    return own | {"text_config": without_quantization(text)} if isinstance(text, dict) else own


def quantization_of(folder: Path) -> Quantization | None:
    """Return how a folder is quantized, or None if it isn't. Raises UserError for any other format, by its name."""
    if (settings := _settings(folder)) is None:
        return None
    try:
        found = _read(settings, read_json(folder / "config.json").get("model_type"))
    except AttributeError, KeyError, TypeError, ValueError:  # not of the shape that its quant_method has
        found = f"quantization_config={json.dumps(settings)[:80]}"
    if isinstance(found, str):
        raise UserError(
            f"model.path={folder} is quantized with {found}, which is not supported; use the unquantized model, or "
            "one in FP8 or MXFP4"
        )
    return found


def refuse_quantized(folder: Path) -> None:
    """Raises UserError if the folder is quantized; with the command that dequantizes it, if there is one."""
    if found := quantization_of(folder):
        raise UserError(
            f"model.path={pinned_name(str(folder))} is quantized ({found.name}); {how_to_dequantize(folder)}"
        )


def how_to_dequantize(folder: str | Path) -> str:
    source = pinned_name(str(folder))
    out = f"models/{Path(source.partition('@')[0]).absolute().name}-bf16"
    return f"run `megarl convert dequantize {shlex.join([source, out])}`, and use its output"


def _settings(folder: Path) -> Any:
    keys = read_json(folder / "config.json")
    levels = [level for level in (keys, keys.get("text_config")) if isinstance(level, dict)]
    modelopt = {"quant_method": "modelopt"} if (folder / "hf_quant_config.json").is_file() else None
    return next((level[key] for level in levels for key in KEYS if level.get(key) is not None), modelopt)


def _read(settings: Mapping[str, Any], model_type: Any) -> Quantization | str:
    """Return the format, or its name if it isn't supported."""
    method = settings["quant_method"]
    if method == "mxfp4":  # other models' files lay their matrices out in other ways
        return Quantization("MXFP4") if model_type == "gpt_oss" else f"mxfp4 in a {model_type} model"
    if method in ("fp8", "fbgemm_fp8"):  # the latter: Llama 3.1 405B's, per channel
        size = settings.get("weight_block_size")
        return Quantization("FP8", (PER_TENSOR, PER_CHANNEL) if size is None else (_block(size),))
    return _compressed_tensors(settings) if method == "compressed-tensors" else " ".join(str(method).split())


def _compressed_tensors(settings: Mapping[str, Any]) -> Quantization | str:
    if settings.get("transform_config"):  # the weights are rotated
        return "compressed-tensors' transforms"
    if (settings.get("sparsity_config") or {}).get("format", "dense") != "dense":
        return "compressed-tensors' sparse formats"
    blocks = set()
    for weights in filter(None, (group.get("weights") for group in settings["config_groups"].values())):
        kind, strategy = f"{weights.get('type', 'int')}{weights['num_bits']}", weights["strategy"]
        if kind != "float8" or strategy not in ("tensor", "channel", "block"):
            return f"compressed-tensors {kind} per {strategy}"
        if not weights.get("symmetric", True):
            return "compressed-tensors float8 with zero points"
        blocks.add({"tensor": PER_TENSOR, "channel": PER_CHANNEL}.get(strategy) or _block(weights["block_structure"]))
    if len(blocks - {PER_TENSOR, PER_CHANNEL}) > 1:  # the shape of the scales wouldn't tell which is meant
        return "compressed-tensors float8 in several block sizes"
    return Quantization("FP8", tuple(sorted(blocks))) if blocks else "compressed-tensors without quantized weights"


def _block(size: Any) -> Block:
    rows, columns = size
    if not all(type(length) is int and length > 0 for length in size):
        raise ValueError(size)
    return rows, columns
