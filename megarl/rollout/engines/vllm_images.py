"""Images in requests to vLLM, as finished tokens and tensors: it reads the pixels that the learner reads."""

from typing import Any
from weakref import WeakValueDictionary

import torch

from megarl.data.chat.image_processor import image_processor
from megarl.rollout.engines.messages import Request
from megarl.rollout.engines.vllm_releases import uses_v1_model_runner
from megarl.runtime.libraries.patches import original, patch
from megarl.types import Image


class ImageInputs:
    """Makes the inputs of an LLM with these options. Its prefix and encoder caches know an image by its digest."""

    def __init__(self, llm: Any, options: dict[str, Any]) -> None:
        if uses_v1_model_runner(llm.llm_engine.vllm_config):
            _keep_cached_images()
        self._processor = image_processor(options["model"], options["mm_processor_kwargs"])
        of_vllm = llm.llm_engine.renderer.get_mm_processor()
        self._fields_of = original(of_vllm, "BaseMultiModalProcessor._get_mm_fields_config")
        self._dtype = llm.llm_engine.model_config.dtype
        self._items = WeakValueDictionary[Image, Any]()  # of the requests in progress

    def tokens(self, image: Image) -> int:
        return len(self._processor.tokens(image))

    def __call__(self, request: Request) -> Any:
        from vllm.inputs import mm_input
        from vllm.multimodal.inputs import MultiModalKwargsItems, PlaceholderRange

        ranges = []
        for places in self._processor.places(request.prompt_ids, request.images):
            first, length = int(places[0]), int(places[-1] - places[0]) + 1
            is_embed = torch.zeros(length, dtype=torch.bool).index_fill(0, torch.from_numpy(places - first), True)
            ranges.append(PlaceholderRange(first, length, None if length == len(places) else is_embed))
        items: Any = MultiModalKwargsItems({"image": [*map(self._item, request.images)]})
        digests = [image.digest for image in request.images]
        return mm_input(request.prompt_ids, items, {"image": digests}, {"image": ranges})

    def _item(self, image: Image) -> Any:
        from transformers import BatchFeature
        from vllm.multimodal.inputs import MultiModalKwargsItems

        if (item := self._items.get(image)) is None:
            tensors = self._processor.tensors(image)
            pixels = tensors["pixel_values"].to(self._dtype)
            inputs = BatchFeature(tensors | {"pixel_values": pixels, "num_patches": torch.tensor([len(pixels)])})
            fields = self._fields_of(inputs, {})  # only those that this model reads
            item = self._items[image] = MultiModalKwargsItems.from_hf_inputs(inputs, fields)["image"][0]
        return item


def _keep_cached_images() -> None:
    """vLLM sends a request to its workers without the pixels of a cached prefix. Its V1 model runner doesn't get them
    later either, when a weight sync or a full cache has interrupted the request and that prefix is computed again."""
    from vllm.v1.core.sched import output

    patch(output, "strip_covered_mm_data", lambda features, *_, **__: features)
