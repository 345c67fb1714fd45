"""Reads Adam's first moments from a run's checkpoint, with torch alone. After one update they are the gradient."""

from __future__ import annotations

import re
import warnings
from pathlib import Path

import torch
import torch.distributed.checkpoint as distributed

from oracle.layout import Megatron
from oracle.network import Network, Weights
from oracle.report import Unreplayable

MOMENT = "optimizer.state.exp_avg."


def first_moments(checkpoint: Path, like: Weights, network: Network) -> Weights:
    """By the names of `like`. Raises Unreplayable."""
    if not (checkpoint / ".metadata").is_file():
        raise Unreplayable("that step has no checkpoint; set run.keep_every=1")
    reader = distributed.FileSystemReader(checkpoint)
    listed = reader.read_metadata().state_dict_metadata
    stored = {key: torch.empty(entry.size) for key, entry in listed.items() if MOMENT in key}
    if not stored:
        raise Unreplayable("its checkpoint has them by ranks; set run.checkpoint_format=fully_reshardable")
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
