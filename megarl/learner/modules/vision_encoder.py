"""transformers' vision encoder, frozen. Its weights and results stay on the host, so it holds no GPU memory while the
policy is trained."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from megarl.data.chat.image_processor import ImageProcessor, Tiles
from megarl.models.vision import build_encoder, encoder_tensors
from megarl.runtime.memory import GIB
from megarl.runtime.phases import report_progress
from megarl.types import Image

KEPT_BYTES = GIB  # of the embeddings of earlier passes, which a step's later passes need again


class VisionEncoder:
    def __init__(self, folder: str, processor: ImageProcessor, dtype: torch.dtype, device: torch.device) -> None:
        self._processor, self._dtype, self._device = processor, dtype, device
        self._model = build_encoder(folder, dtype)
        stored = encoder_tensors(folder).items()
        self._weights = {name.removeprefix("model."): one.read().to(dtype, copy=True) for name, one in stored}
        self._model.load_state_dict(self._weights, assign=True)
        for module in self._model.modules():
            for name, buffer in module.named_buffers(recurse=False):
                setattr(module, name, buffer.to(device))
        self._known: dict[Image, Tensor] = {}  # the least recently used first

    def embeddings(self, images: Sequence[Image]) -> list[Tensor]:
        """Return [tokens, 1 + DeepStack layers, H] for each, on the host.

        Each is encoded by itself, so that its result doesn't depend on the batch or on the layout.
        """
        if new := [image for image in images if image not in self._known]:
            with self._on_device():
                self._known |= {image: self._encode(image) for image in new}
        found = {image: self._known.pop(image) for image in images}
        size = sum(one.nbytes for one in self._known.values())
        while size > KEPT_BYTES:
            size -= self._known.pop(next(iter(self._known))).nbytes
        self._known |= found
        return [*found.values()]

    @contextmanager
    def _on_device(self) -> Iterator[None]:
        self._model.load_state_dict({name: one.to(self._device) for name, one in self._weights.items()}, assign=True)
        try:
            yield
        finally:
            self._model.load_state_dict(self._weights, assign=True)

    @torch.no_grad()
    def _encode(self, image: Image) -> Tensor:
        report_progress()
        inputs = {name: one.to(self._device) for name, one in self._processor.tensors(image).items()}
        if isinstance(self._processor, Tiles):  # a batch of one
            inputs = {name: one[None] for name, one in inputs.items()}
        result = self._model.get_image_features(**inputs, return_dict=True)
        levels = [result.pooler_output, *(result.get("deepstack_features") or ())]
        return torch.stack([torch.cat([*level]) for level in levels], dim=1).to("cpu", self._dtype)
