"""Verifies that an engine holds what was loaded into it, by digests of every tensor: as vLLM's loaders left it, and as
its kernels use it.

A CPU's kernels keep the weights of a linear layer in an order of their own, which can't be read. There the layer
multiplies unit vectors: each product is exactly one column of the weights.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from megarl.rollout.weight_sync.transfer import checksum

COLUMNS = 256  # of a weight, read at a time
AT_ONCE = "e_score_correction_bias"  # vLLM writes it in place, whether its layer has been packed or not


class Witness:
    """Digests of one worker's part of a model. Its layers are loaded whole and then packed."""

    def __init__(self, model: nn.Module, dtype: torch.dtype) -> None:
        self._model, self._dtype = model, dtype
        self._open = False
        self._loaded: dict[str, str] = {}  # digests of the last update's tensors, if it is witnessed
        self._widths: dict[str, int] = {}  # input sizes of the weights of packed layers
        self._fixed: dict[str, str] = {}  # digests of tensors that no update brings
        names = {layer: name for name, layer in model.named_modules()}
        for method in {getattr(layer, "quant_method", None) for layer in names}:
            if hasattr(method, "process_weights_after_loading"):
                self._watch(method, names)

    def open(self, remembers: bool) -> None:
        """Begin an update; `remembers`: whether it will be verified."""
        self._open, self._loaded = remembers, {}

    def close(self) -> None:
        """End the update."""
        self._open = False

    def arrived(self, tensors: dict[str, Tensor]) -> None:
        """Remember the tensors of layers that aren't packed, which hold each under its own name."""
        if self._open:
            plain = {name for name, layer in self._model.named_modules() if not hasattr(layer, "quant_method")}
            for name, tensor in tensors.items():
                layer, _, own = name.rpartition(".")
                if layer in plain or own == AT_ONCE:
                    self._loaded[name] = self._digest(tensor)

    def damaged(self) -> list[str]:
        """Return the names of tensors that aren't as loaded. Raises AssertionError if nothing was witnessed."""
        assert self._loaded, "nothing of the last update was remembered"
        held = defaultdict(set)
        for name, tensor in self._held():
            held[name].add(self._digest(tensor))
        wrong = [name for name, digest in self._loaded.items() if held.pop(name, None) != {digest}]
        for name, digests in held.items():
            if {self._fixed.setdefault(name, min(digests))} != digests:
                wrong.append(name)
        return sorted(wrong)

    def _watch(self, method: Any, names: dict[nn.Module, str]) -> None:
        pack = method.process_weights_after_loading

        def remember(layer: nn.Module) -> None:
            for name, parameter in layer.named_parameters(recurse=False):
                if name != AT_ONCE:
                    self._loaded[f"{names[layer]}.{name}"] = self._digest(parameter)

        def process_weights_after_loading(layer: nn.Module) -> None:
            if self._open:
                remember(layer)
                if (weight := getattr(layer, "weight", None)) is not None:
                    self._widths[names[layer]] = weight.size(1)
            pack(layer)
            if self._open and hasattr(method, "moe_kernel"):  # it keeps its packed weights in the same parameters
                remember(layer)

        method.process_weights_after_loading = process_weights_after_loading

    def _held(self) -> Iterator[tuple[str, Tensor]]:
        """Yield every tensor with its name, and once more if a kernel has a copy of its own."""
        for prefix, layer in self._model.named_modules():
            for name, tensor in [*layer.named_parameters(recurse=False), *layer.named_buffers(recurse=False)]:
                if tensor.numel():
                    yield f"{prefix}.{name}", tensor
            if hasattr(layer, "cpu_linear") and prefix in self._widths:
                yield f"{prefix}.weight", weight_in_use(layer, self._widths[prefix], self._dtype)
                if (bias := getattr(layer, "bias", None)) is not None:
                    nothing = torch.zeros(1, self._widths[prefix], dtype=self._dtype)
                    yield f"{prefix}.bias", layer.quant_method.apply(layer, nothing, bias)[0]

    def _digest(self, tensor: Tensor) -> str:
        """Hash the values in the model's type: some kernels keep wider copies. The sign of a zero doesn't matter."""
        values = tensor.detach().cpu()
        if values.is_floating_point():
            values = values.to(self._dtype) + 0
        return checksum(values.contiguous().view(-1).view(torch.uint8))


@torch.inference_mode()
def weight_in_use(layer: Any, width: int, dtype: torch.dtype) -> Tensor:
    """Return the weight [outputs, inputs] that the layer's kernel uses."""
    columns = []
    for start in range(0, width, COLUMNS):
        count = min(COLUMNS, width - start)
        units = torch.zeros(count, width, dtype=dtype)
        units[:, start : start + count].fill_diagonal_(1)
        columns.append(layer.quant_method.apply(layer, units, None))
    return torch.cat(columns).t()
