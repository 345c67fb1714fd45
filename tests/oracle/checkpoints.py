"""Reads the optimizer's state from a run's checkpoint, with torch alone: master weights and Adam's moments."""

import re
import warnings
from pathlib import Path

import torch
import torch.distributed.checkpoint as distributed

from oracle.layout import Megatron
from oracle.network import Network, Weights

MASTER, FIRST, SECOND = KINDS = ("param", "exp_avg", "exp_avg_sq")
State = dict[str, Weights]  # by KINDS


def has_state(checkpoint: Path) -> bool:
    """In the shapes of the weights, not by ranks."""
    return (checkpoint / ".metadata").is_file() and not (checkpoint / "buckets.json").exists()


def state_in(checkpoint: Path, like: Weights, network: Network) -> State:
    """By the names of `like`."""
    reader = distributed.FileSystemReader(checkpoint)
    listed = reader.read_metadata().state_dict_metadata
    keys = {key: found for key in listed if (found := re.search(rf"optimizer\.state\.({'|'.join(KINDS)})\.(.+)", key))}
    stored = {key: torch.empty(listed[key].size) for key in keys}
    with warnings.catch_warnings(action="ignore"):  # that this is a single process
        distributed.load(stored, storage_reader=reader, no_dist=True)
    tensors: State = {kind: {} for kind in KINDS}
    for key, tensor in stored.items():
        kind, name = keys[key][1], keys[key][2].removeprefix("adapters.").replace("/", ".")
        if stacked := re.fullmatch(r"decoder\.layers\.(\D.*)", name):  # layers that are all alike
            tensors[kind] |= {f"decoder.layers.{i}.{stacked[1]}": layer for i, layer in enumerate(tensor)}
        else:
            tensors[kind][name] = tensor
    models = {kind: Megatron(own, network.config, network.weights) for kind, own in tensors.items()}
    return {kind: {name: model.tensor(name).double() for name in like} for kind, model in models.items()}
