"""Weights that one process holds whole, for commands that have engines but no learner."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from megarl.models.weights import Manifest
from megarl.resharding.boxes import Box, as_matrix, read_box, unstacked, whole_boxes
from megarl.rollout.weight_sync.transfer import WeightTransferError, listed

Tensors = Iterable[tuple[str, Tensor]]


class WholeTensors:
    """Hugging Face tensors as a source. All are kept, which costs nothing for those mapped from safetensors files.
    Raises WeightTransferError unless they are the manifest's."""

    def __init__(self, tensors: Tensors, manifest: Manifest) -> None:
        self.boxes, self._tensors = whole_boxes(manifest), dict[str, Tensor]()
        for name, tensor in tensors:
            if name not in manifest.shapes:
                raise WeightTransferError(f"the model has no tensor {name}")
            if list(tensor.shape) != (shape := list(manifest.shapes[name])):
                raise WeightTransferError(f"{name} has the shape {list(tensor.shape)}, and the model's {shape}")
            if name in self._tensors:
                raise WeightTransferError(f"{name} is given twice")
            self._tensors[name] = as_matrix(tensor.detach())
        if missing := [name for name in manifest.shapes if name not in self._tensors]:
            raise WeightTransferError(f"the weights lack {listed(missing)}")
        self.device = next((tensor.device for tensor in self._tensors.values()), torch.device("cpu"))

    def read(self, name: str, box: Box) -> Tensor:
        matrices = [self._tensors[unstacked(name, expert)] for expert in box.experts]
        return read_box(matrices, Box(box.experts, *map(range, matrices[0].shape)), box)


class Alone:
    """The ranks of a process that has no others."""

    rank = 0

    def broadcast(self, value: Any) -> Any:
        return value

    def gather(self, value: Any) -> list[Any]:
        return [value]

    collect = gather
