"""A model on one rank whose weights are in memory for one layer at a time."""

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import lru_cache

import torch
from torch import Tensor

from megarl.learner.model import Stage
from megarl.learner.modules.lora import merged
from megarl.learner.weights import named_weights
from megarl.models.architecture import Architecture
from megarl.models.layouts import Weight
from megarl.models.storage.hugging_face import HuggingFaceFiles
from megarl.models.storage.weight_files import layer_of
from megarl.models.weights import join, split

Rows = list[tuple[Weight, Tensor]]  # parameters with their rows of the weight table
Load = Callable[[Rows], None]  # binds the parameters' `data` to new tensors with their values


class LayeredModel:
    """Its parameters keep the memory that they were built with, which is never written and therefore takes no RAM."""

    def __init__(self, model: Stage, arch: Architecture) -> None:
        self.model, self.arch, self._merged = model, arch, merged(model)
        self.layers: dict[int | None, Rows] = defaultdict(list)  # under None: embeddings, final norm, output layer
        self.rows = named_weights(model, arch)
        for weight, param in self.rows:
            self.layers[layer_of(weight.hf[0])].append((weight, param))
        self._by_address = {param.data_ptr(): (weight, param) for weight, param in self.rows}

    @contextmanager
    def loaded(self, layer: int | None, load: Load) -> Iterator[Rows]:
        """Hold a layer's weights while the block runs."""
        rows = self.layers[layer]
        unwritten = [param.data for _, param in rows]
        try:
            load(rows)
            yield rows
        finally:
            for (_, param), data in zip(rows, unwritten, strict=True):
                param.data = data

    def hf_tensors(self, rows: Rows, merges: bool = True) -> Iterator[tuple[str, Tensor]]:
        """Yield the Hugging Face tensors of loaded parameters; with `merges`, their adapters are merged into them."""
        for weight, param in rows:
            value = self._merged(param) if merges else param.data
            yield from zip(weight.hf, join(weight.layout, [value], self.arch), strict=True)

    def load_hf(self, files: HuggingFaceFiles, rows: Rows, dtype: torch.dtype | None = None) -> None:
        """Load parameters from Hugging Face files, by default in their own dtypes. They must not be written to."""
        for weight, param in rows:
            param.data = self._read(files, weight, param).to(param.device, dtype or param.dtype).contiguous()

    def piece_reader(self, files: HuggingFaceFiles) -> Callable[[Tensor], Tensor]:
        """Return a function that gives a new tensor with the values of a view of a parameter that isn't loaded."""

        @lru_cache(1)  # a parameter's pieces, such as gate and up projection, are asked for one after the other
        def whole(address: int) -> Tensor:
            return self._read(files, *self._by_address[address]).flatten()

        def read(piece: Tensor) -> Tensor:
            address = piece.untyped_storage().data_ptr()
            assert piece.is_contiguous(), f"{self._by_address[address][0].megatron} isn't stored in contiguous pieces"
            values = whole(address).narrow(0, piece.storage_offset(), piece.numel())
            return values.view(piece.shape).to(piece.dtype, copy=True)

        return read

    def _read(self, files: HuggingFaceFiles, weight: Weight, param: Tensor) -> Tensor:
        (values,) = split(weight.layout, [files[name] for name in weight.hf], self.arch, 1)
        assert values.shape == param.shape, f"{weight.megatron} is {param.shape}, but its tensors give {values.shape}"
        return values
