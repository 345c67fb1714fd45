"""Sources of weights other than a learner: those that one process holds whole, and a frozen vision encoder."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from megarl.models.vision import encoder_tensors
from megarl.models.weights import Manifest
from megarl.resharding.boxes import Box, Source, as_matrix, read_box, unstacked, whole_boxes
from megarl.rollout.weight_sync.transfer import WeightTransferError, listed

Tensors = Iterable[tuple[str, Tensor]]


class WholeTensors:
    """Hugging Face tensors as a source. All are kept, which costs nothing for those mapped from safetensors files.
    Raises WeightTransferError unless they are the manifest's."""

    def __init__(self, tensors: Tensors, manifest: Manifest) -> None:
        manifest = replace(manifest, shapes={n: s for n, s in manifest.shapes.items() if n not in manifest.encoder})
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


class WithEncoder:
    """A source, and some whole tensors of the vision encoder."""

    def __init__(self, source: Source, tensors: dict[str, Tensor]) -> None:
        self._source, self._tensors, self.device = source, tensors, source.device
        self.boxes = source.boxes | {name: Box(range(1), *map(range, one.shape)) for name, one in tensors.items()}

    def read(self, name: str, box: Box) -> Tensor:
        if name not in self._tensors:
            return self._source.read(name, box)
        return read_box([self._tensors[name]], self.boxes[name], box).to(self.device)


def encoder_share(manifest: Manifest, rank: int, ranks: int) -> dict[str, Tensor]:
    """Read the tensors of the vision encoder that this rank sends."""
    stored = encoder_tensors(manifest.encoder_folder) if manifest.encoder else {}
    return {name: as_matrix(stored[name].read().clone()) for name in manifest.encoder[rank::ranks]}


class Alone:
    """The ranks of a process that has no others."""

    rank, world_size = 0, 1

    def broadcast(self, value: Any) -> Any:
        return value

    def gather(self, value: Any) -> list[Any]:
        return [value]

    collect = gather
