"""Sources of weights other than a learner: those that one process holds whole, and the frozen parts of a model."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from megarl.models.mtp import head_tensors
from megarl.models.vision import encoder_tensors
from megarl.models.weights import Manifest
from megarl.resharding.boxes import Box, Shards, Source, as_matrix, read_box, unstacked, whole_boxes
from megarl.rollout.weight_sync.transfer import WeightTransferError, listed

Tensors = Iterable[tuple[str, Tensor]]


class WholeTensors:
    """Hugging Face tensors as a source. All are kept, which costs nothing for those mapped from safetensors files.
    Raises WeightTransferError unless they are the manifest's."""

    def __init__(self, tensors: Tensors, manifest: Manifest) -> None:
        frozen = {*manifest.encoder, *manifest.mtp}
        manifest = replace(manifest, shapes={n: s for n, s in manifest.shapes.items() if n not in frozen})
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


class FrozenShards:
    """What one rank sends of the vision encoder and the MTP head, in host memory: a part of the experts, and every
    `ranks`th of the other tensors."""

    def __init__(self, manifest: Manifest, rank: int, ranks: int) -> None:
        shapes = {name: manifest.shapes[name] for name in (*manifest.encoder, *manifest.mtp)}
        encoder, head = encoder_tensors(manifest.folder) if manifest.encoder else {}, head_tensors(manifest.folder)
        self.boxes, self.matrices = Shards(), dict[str, list[Tensor]]()
        for number, (name, whole) in enumerate(whole_boxes(replace(manifest, shapes=shapes)).items()):
            if (box := whole.part(0, (rank + number) % ranks, ranks)).numel:
                names = (unstacked(name, expert) for expert in box.experts)
                tensors = (encoder[one].read() if one in encoder else head[one] for one in names)
                self.boxes[name], self.matrices[name] = box, [as_matrix(tensor.clone()) for tensor in tensors]


class WithFrozen:
    def __init__(self, source: Source, frozen: FrozenShards) -> None:
        self._source, self._frozen, self.device = source, frozen, source.device
        self.boxes = source.boxes | frozen.boxes

    def read(self, name: str, box: Box) -> Tensor:
        if name not in self._frozen.boxes:
            return self._source.read(name, box)
        return read_box(self._frozen.matrices[name], self.boxes[name], box).to(self.device)


class SingleRank:
    """The ranks of a process that has no others."""

    rank, world_size = 0, 1

    def broadcast(self, value: Any) -> Any:
        return value

    def gather(self, value: Any) -> list[Any]:
        return [value]

    collect = gather
