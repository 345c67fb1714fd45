"""LoRA: which matrices get an adapter, its first values, and the merged weights.

An adapter belongs to a linear layer of Megatron's, so the matrices that it fuses (query, key and value; gate and up)
share one A. A is uniform within 1 / sqrt(inputs), seeded by the CRC-32 of that layer's name; B is zero.
Stacked experts have an A and a B for each expert, whose number ends the seed's name.
"""

import math
import zlib

import torch

from oracle.layout import expert_layer, linear_layer
from oracle.network import EMBEDDING, HEAD, Weights

TARGETS = {"out_proj": "linear_proj"}  # of the layers that aren't named like their target
TARGETS |= dict.fromkeys(("in_proj", "linear_q_proj", "linear_q_up_proj", "linear_kv_up_proj"), "linear_qkv")
ROWS = {EMBEDDING: "token_rows.input.delta", HEAD: "token_rows.output.delta"}


def new_adapters(weights: Weights, lora: dict) -> Weights:
    """LAYER.a for each of Megatron's layers, MATRIX.b for each of its matrices, and the changes of tokens' rows."""
    rows = [name for name in ROWS if name in weights and lora.get("tokens")]
    adapters = {ROWS[name]: torch.zeros_like(weights[name][lora["tokens"]]) for name in rows}
    for name, weight in weights.items():
        if "experts" in lora["targets"] and (layer := expert_layer(name)):
            count, outputs, inputs = _outputs_first(name, weight, weights).shape
            seeds, rank = [zlib.crc32(f"{layer}.{i}".encode()) for i in range(count)], _expert_rank(lora)
            uniform = torch.stack([torch.rand(rank, inputs, generator=torch.Generator().manual_seed(s)) for s in seeds])
            adapters[f"{layer}.a"] = ((2 * uniform - 1) / math.sqrt(inputs)).double()
            adapters[f"{name}.b"] = weight.new_zeros(count, outputs, rank)
        layer = name.endswith(".weight") and linear_layer(name, weights)
        if layer and {TARGETS.get(kind := layer.rpartition(".")[2], kind), name.split(".")[-2]} & {*lora["targets"]}:
            outputs, inputs = weight.shape
            uniform = torch.rand(
                lora["rank"], inputs, generator=torch.Generator().manual_seed(zlib.crc32(layer.encode()))
            )
            adapters[f"{layer}.a"] = ((2 * uniform - 1) / math.sqrt(inputs)).double()
            adapters[f"{name}.b"] = weight.new_zeros(outputs, lora["rank"])
    return adapters


def exported_name(name: str) -> str:
    """Of a tensor in an adapter's file, as `as_exported` has it."""
    if name.endswith("trainable_tokens_delta"):
        return HEAD if ".lm_head." in name else EMBEDDING
    return name[name.index("layers.") :]


def pairs(weights: Weights, adapters: Weights) -> dict[str, tuple[torch.Tensor, torch.Tensor]]:
    """(A, B) of each matrix that has an adapter."""
    adapted = [name for name in weights if f"{name}.b" in adapters]
    return {
        name: (adapters[f"{expert_layer(name) or linear_layer(name, weights)}.a"], adapters[f"{name}.b"])
        for name in adapted
    }


def _expert_rank(lora: dict) -> int:
    return lora.get("expert_rank") or lora["rank"]


def _outputs_first(name: str, tensor: torch.Tensor, weights: Weights) -> torch.Tensor:
    """And back. gpt-oss, whose experts have biases, stores their inputs first."""
    return tensor.mT if f"{name}_bias" in weights else tensor


def merged(weights: Weights, adapters: Weights, lora: dict) -> Weights:
    def change(name, a, b):
        rank = _expert_rank(lora) if expert_layer(name) else lora["rank"]
        return _outputs_first(name, lora["alpha"] / rank * b @ a, weights)

    weights = weights | _with_rows(weights, adapters, lora)
    return weights | {name: weights[name] + change(name, *pair) for name, pair in pairs(weights, adapters).items()}


def _with_rows(weights: Weights, adapters: Weights, lora: dict) -> Weights:
    changes = {name: adapters[key] for name, key in ROWS.items() if key in adapters}
    return {
        name: weights[name].index_add(0, torch.tensor(lora["tokens"]), rows.to(weights[name]))
        for name, rows in changes.items()
    }


def as_exported(weights: Weights, adapters: Weights, lora: dict | None) -> Weights:
    """By PEFT's names, from the decoder on. Keys that are also values have their adapter twice, for vLLM."""
    adapted = pairs(weights, adapters)
    for name in [
        *filter(expert_layer, adapted)
    ]:  # PEFT's A is [experts x rank, inputs], its B [outputs, rank x experts]
        a, b = adapted.pop(name)
        module = name.rpartition(".")[0] + ".base_layer" * name.endswith("up_proj")
        adapted[module] = torch.cat([*a]), torch.cat([b[:, :, r].T for r in range(b.size(2))], dim=1)
    for name in [name for name in adapted if "k_proj" in name and name.replace("k_proj", "v_proj") not in weights]:
        adapted[name.replace("k_proj", "v_proj")] = adapted[name]
    matrices = _with_rows(weights, adapters, lora) if lora else {}
    return {name: matrix[lora["tokens"]] for name, matrix in matrices.items()} | {
        f"{name.removesuffix('.weight')}.lora_{letter}.weight": matrix
        for name, pair in adapted.items()
        for letter, matrix in zip("AB", pair, strict=True)
    }
