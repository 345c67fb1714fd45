"""Reads Adam's first moments from a run's checkpoint, with torch alone. After one update they are the gradient."""

from __future__ import annotations

import re
import warnings
from pathlib import Path

import torch
import torch.distributed.checkpoint as distributed

from oracle.layout import Megatron
from oracle.network import Network, Weights

MOMENT = "optimizer.state.exp_avg."


def has_moments(checkpoint: Path) -> bool:
    """In the shapes of the weights, not by ranks."""
    return (checkpoint / ".metadata").is_file() and not (checkpoint / "buckets.json").exists()


def first_moments(checkpoint: Path, like: Weights, network: Network) -> Weights:
    """By the names of `like`."""
    reader = distributed.FileSystemReader(checkpoint)
    listed = reader.read_metadata().state_dict_metadata
    stored = {key: torch.empty(entry.size) for key, entry in listed.items() if MOMENT in key}
    with warnings.catch_warnings(action="ignore"):  # that this is a single process
        distributed.load(stored, storage_reader=reader, no_dist=True)
    tensors = {}
    for key, tensor in stored.items():
        name = key.partition(MOMENT)[2].removeprefix("adapters.").replace("/", ".")
        if stacked := re.fullmatch(r"decoder\.layers\.(\D.*)", name):  # layers that are all alike
            tensors |= {f"decoder.layers.{i}.{stacked[1]}": layer for i, layer in enumerate(tensor)}
        else:
            tensors[name] = tensor
    model = Megatron(tensors, network.config, network.weights)
    return {name: model.tensor(name) for name in like}
