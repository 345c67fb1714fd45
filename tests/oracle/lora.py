"""LoRA: which matrices get an adapter, its first values, and the merged weights.

An adapter belongs to a linear layer of Megatron's, so the matrices that it fuses (query, key and value; gate and up)
share one A. A is uniform within 1 / sqrt(inputs), seeded by the CRC-32 of that layer's name; B is zero.
"""

from __future__ import annotations

import math
import zlib

import torch

from oracle.layout import linear_layer
from oracle.network import Weights

TARGETS = {"out_proj": "linear_proj"}  # of the layers that aren't named like their target
TARGETS |= dict.fromkeys(("in_proj", "linear_q_proj", "linear_q_up_proj", "linear_kv_up_proj"), "linear_qkv")


def new_adapters(weights: Weights, lora: dict) -> Weights:
    """LAYER.a for each of Megatron's layers, and MATRIX.b for each of its matrices."""
    adapters = {}
    for name, weight in weights.items():
        layer = name.endswith(".weight") and linear_layer(name, weights)
        if layer and {TARGETS.get(kind := layer.rpartition(".")[2], kind), name.split(".")[-2]} & {*lora["targets"]}:
            outputs, inputs = weight.shape
            uniform = torch.rand(
                lora["rank"], inputs, generator=torch.Generator().manual_seed(zlib.crc32(layer.encode()))
            )
            adapters[f"{layer}.a"] = ((2 * uniform - 1) / math.sqrt(inputs)).double()
            adapters[f"{name}.b"] = weight.new_zeros(outputs, lora["rank"])
    return adapters


def pairs(weights: Weights, adapters: Weights) -> dict[str, tuple[torch.Tensor, torch.Tensor]]:
    """(A, B) of each matrix that has an adapter."""
    adapted = [name for name in weights if f"{name}.b" in adapters]
    return {name: (adapters[f"{linear_layer(name, weights)}.a"], adapters[f"{name}.b"]) for name in adapted}


def merged(weights: Weights, adapters: Weights, lora: dict) -> Weights:
    scale = lora["alpha"] / lora["rank"]
    return weights | {name: weights[name] + scale * b @ a for name, (a, b) in pairs(weights, adapters).items()}


def as_exported(weights: Weights, adapters: Weights) -> Weights:
    """By PEFT's names, from the decoder on. Keys that are also values have their adapter twice, for vLLM."""
    adapted = pairs(weights, adapters)
    for name in [name for name in adapted if name.replace("k_proj", "v_proj") not in weights]:
        adapted[name.replace("k_proj", "v_proj")] = adapted[name]
    return {
        f"{name.removesuffix('.weight')}.lora_{letter}.weight": matrix
        for name, pair in adapted.items()
        for letter, matrix in zip("AB", pair, strict=True)
    }
