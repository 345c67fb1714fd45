"""Finds weights that change inside a vLLM worker between two syncs, by checksums of them as its kernels use them."""

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from megarl.resharding.boxes import Box
from megarl.resharding.checksum import Checksums

PROBES = 32  # vectors that a layer of hidden weights multiplies; each rounds differently, so more find smaller changes
ROTARY = "cos_sin_cache"


class WeightVerifier:
    def __init__(
        self, model: nn.Module, dtype: torch.dtype, device: torch.device, adapters: dict[str, Tensor] | None = None
    ) -> None:
        self._model, self._dtype, self._device, self._adapters = model, dtype, device, adapters or {}
        self._expected: dict[str, int] = {}

    def forget(self, only_adapters: bool) -> None:
        """A sync is about to write the weights. None writes rotary tables."""
        written = self._adapters if only_adapters else [name for name in self._expected if not name.endswith(ROTARY)]
        for name in written:
            self._expected.pop(name, None)

    def remember(self) -> None:
        """Take the weights as they are now to be right. Earlier values stand unless a sync has written others."""
        self._expected = self._checksums() | self._expected

    def damaged(self) -> list[str]:
        """Return the names of the tensors that have changed since."""
        found = self._checksums()
        return [name for name, value in self._expected.items() if found.get(name) != value]

    @torch.inference_mode()
    def _checksums(self) -> dict[str, int]:
        checksums = Checksums()
        for name, tensor in self._tensors():
            values = tensor.reshape(1, -1, tensor.size(-1) if tensor.dim() else 1)
            whole = Box(*map(range, values.shape))
            checksums.add(name, whole, lambda box: values[box.within(whole)], self._device)  # noqa: B023
        return {name: value for name, _, value in checksums.take()}

    def _tensors(self) -> Iterator[tuple[str, Tensor]]:
        yield from ((name, param.data) for name, param in self._model.named_parameters() if param.numel())
        yield from self._adapters.items()
        for name, buffer in self._model.named_buffers():
            if name.endswith(ROTARY):
                yield name, buffer.to(self._dtype)  # vLLM converts it at its first use
        for name, layer in self._model.named_modules():
            if "cpu_linear" in vars(layer):  # a LoRA layer passes on its base layer's attributes
                yield f"{name}.weight (packed)", self._product(layer)

    def _product(self, layer: Any) -> Tensor:
        """A CPU's kernels keep weights where they can't be read. Products show all changes above their rounding."""
        width = getattr(layer, "embedding_dim", None) or getattr(layer, "input_size_per_partition", layer.input_size)
        probes = torch.randn(PROBES, width, generator=torch.Generator().manual_seed(0), dtype=layer.weight.dtype)
        return layer.quant_method.apply(layer, probes, None)
