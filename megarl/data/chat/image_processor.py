"""What a model makes of an image: its tokens and its tensors, by transformers' processor.

Data, engines and learner all ask this module, and it always uses the processor's PIL backend: the torchvision backend
resizes to slightly different pixels.
"""

import json
from collections.abc import Mapping, Sequence
from copy import copy, deepcopy
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any

import numpy as np

from megarl.data.chat.tokenizer import load_tokenizer
from megarl.runtime.files import read_json
from megarl.runtime.libraries.patches import patch
from megarl.runtime.messages.terminal import shortened
from megarl.types import Image, UserError

KEY = "data.image_processor"
# Settings with which the tensors would no longer be those that the encoder and the token counts expect.
FIXED = ("do_resize", "do_pad", "do_center_crop", "patch_size", "temporal_patch_size", "merge_size", "max_image_size")
OF_CALLS = ("return_tensors", "return_row_col_info", "data_format", "input_data_format", "device")


class ImageProcessor:
    """A model's processor. `token_id` is the token that stands for one of an image's embeddings."""

    backend: str  # the class in transformers

    def __init__(self, folder: Path, keys: Mapping[str, Any], settings: Mapping[str, Any]) -> None:
        import transformers

        kind = getattr(transformers, self.backend)
        known = sorted(kind.valid_kwargs.__annotations__.keys() - {*FIXED, *OF_CALLS})
        for name in sorted(settings.keys() - known):
            raise UserError(f"{KEY}.{name} can't be set for this model; it has {', '.join(known)}")
        self.token_id: int = keys["image_token_id"]
        self._folder, self._settings, self._known = folder, settings, known
        try:
            self._processor = kind.from_pretrained(folder, local_files_only=True, **deepcopy(settings))
            self._process(np.zeros((32, 32, 3), np.uint8))
        except Exception as error:  # transformers raises a different type for each kind of failure
            reason, fix = " ".join(str(error).split()), f"check {KEY}" if settings else "save one with the model"
            raise UserError(
                f"model.path={folder}: its image processor fails: {shortened(reason, 200)}; {fix}"
            ) from None

    @cached_property
    def token(self) -> str:
        return str(load_tokenizer(self._folder).convert_ids_to_tokens(self.token_id))

    def unlike(self, folder: Path) -> dict[str, Any]:
        """Return the settings in which the processor saved in a folder differs; none if it has no processor."""
        try:
            theirs = type(self._processor).from_pretrained(folder, local_files_only=True)
        except OSError, ValueError:
            return {}
        own, other = (json.loads(one.to_json_string()) for one in (self._processor, theirs))
        return {name: other[name] for name in self._known if name in other and other[name] != own.get(name)}

    def misread(self) -> str | None:
        """Return one line if the processor would take a setting for something else than it says."""
        for name, value in self._settings.items():
            if name.startswith("do_") and isinstance(value, str):
                return f"{KEY}.{name}={value!r} is a string, which counts as true; write true or false"
        size = self._settings.get("size")
        for edge, bound in (("shortest_edge", "min_pixels"), ("longest_edge", "max_pixels")):
            if isinstance(size, dict) and edge in size and size[edge] != (used := self._processor.size[edge]):
                return f"{KEY}.size.{edge} is overruled by the processor's {bound}={used}; set {KEY}.{bound}"
        return None

    def tokens(self, image: Image) -> np.ndarray:
        """Return the tokens that replace the chat template's one `token_id`, i32[N], without reading the image."""
        raise NotImplementedError

    def tensors(self, image: Image) -> dict[str, Any]:
        """Return the encoder's inputs, as tensors on the CPU under transformers' names. Raises UserError."""
        raise NotImplementedError

    def expand(self, token_ids: Sequence[int], images: Sequence[Image], where: str = "a prompt") -> list[int]:
        """Replace each `token_id` by the tokens of its image. Raises UserError unless they are as many."""
        if (found := (ids := list(token_ids)).count(self.token_id)) != len(images):
            raise UserError(
                f"{where} has {len(images)} images, but {found} image tokens after the chat template; remove that "
                "token from the text, or move the images to a message whose images the template writes"
            )
        start, expanded = 0, list[int]()
        try:
            for image in images:
                at = ids.index(self.token_id, start)
                expanded += ids[start:at] + self.tokens(image).tolist()
                start = at + 1
        except ValueError as error:
            raise UserError(f"{where}: this model's processor refuses an image: {error}; crop or pad it") from None
        return expanded + ids[start:]

    def places(self, token_ids: Sequence[int] | np.ndarray, images: Sequence[Image]) -> list[np.ndarray]:
        """Return where each image's embeddings go in expanded tokens, i64[embeddings] each. Raises ValueError.

        Any other `token_id` is one that the policy has sampled, and is embedded like other tokens.
        """
        pairs = zip(self.starts(token_ids, images), images, strict=True)
        return [start + np.flatnonzero(self.tokens(image) == self.token_id) for start, image in pairs]

    def starts(self, token_ids: Sequence[int] | np.ndarray, images: Sequence[Image]) -> list[int]:
        """Return where the `tokens` of each image begin in expanded tokens. Raises ValueError."""
        whole, start, found = np.asarray(token_ids, np.int32).tobytes(), 0, []
        for number, image in enumerate(images, 1):
            tokens = self.tokens(image)
            start = whole.find(tokens.tobytes(), start)
            while start > 0 and start % 4:  # not at a token's first byte
                start = whole.find(tokens.tobytes(), start + 1)
            if start < 0:
                raise ValueError(f"the tokens lack the placeholders of image {number} of {len(images)}")
            found.append(start // 4)
            start += tokens.nbytes
        return found

    def _process(self, pixels: Any, **options: Any) -> Any:
        return self._processor(images=[pixels], return_tensors="pt", input_data_format="channels_last", **options)


class Patches(ImageProcessor):
    """Qwen's: `pixel_values` f32[patches, 3 * frames * size * size] and `image_grid_thw` i64[1, 3]."""

    backend = "Qwen2VLImageProcessorPil"

    def tokens(self, image: Image) -> np.ndarray:
        return np.full(np.prod(self.grid(image)), self.token_id, np.int32)

    def grid(self, image: Image) -> tuple[int, int]:
        """Return the rows and columns of an image's embeddings."""
        from transformers.models.qwen2_vl.image_processing_pil_qwen2_vl import smart_resize

        side, size = self._processor.patch_size * self._processor.merge_size, self._processor.size
        height, width = smart_resize(image.height, image.width, side, size["shortest_edge"], size["longest_edge"])
        return height // side, width // side

    def tensors(self, image: Image) -> dict[str, Any]:
        found = dict(self._process(image.open()))
        assert (found["image_grid_thw"][0, 1:] // self._processor.merge_size).tolist() == [*self.grid(image)]
        return found


class Tiles(ImageProcessor):
    """SmolVLM's: `pixel_values` f32[tiles, 3, size, size] and `pixel_attention_mask` i64[tiles, size, size]."""

    backend = "Idefics3ImageProcessorPil"

    def __init__(self, folder: Path, keys: Mapping[str, Any], settings: Mapping[str, Any]) -> None:
        from transformers import Idefics3Config, Idefics3Processor

        model: Any = Idefics3Config.from_dict(dict(keys))
        super().__init__(folder, {"image_token_id": model.image_token_id}, settings)
        per_tile = (model.vision_config.image_size // model.vision_config.patch_size) ** 2 // model.scale_factor**2
        self._whole: Any = Idefics3Processor(self._processor, load_tokenizer(folder), image_seq_len=per_tile)
        self._of_grid: dict[tuple[int, int], np.ndarray] = {}
        self._sizes = copy(self._processor)  # computes the size of a result in place of the result
        patch(self._sizes, "Idefics3ImageProcessorPil.resize", lambda image, size, **_: size)

    def tokens(self, image: Image) -> np.ndarray:
        if (grid := self._grid(image)) not in self._of_grid:
            text = self._whole.replace_image_token({"rows": [[grid[0]]], "cols": [[grid[1]]]}, 0)
            self._of_grid[grid] = np.array(self._whole.tokenizer(text, add_special_tokens=False)["input_ids"], np.int32)
        return self._of_grid[grid]

    def tensors(self, image: Image) -> dict[str, Any]:
        found = self._process(image.open(), return_row_col_info=True)
        assert (found["rows"][0][0], found["cols"][0][0]) == self._grid(image)
        return {name: found[name][0] for name in ("pixel_values", "pixel_attention_mask")}

    def _grid(self, image: Image) -> tuple[int, int]:
        """Return the rows and columns of tiles. get_number_of_image_patches would round otherwise."""
        from transformers.models.idefics3.image_processing_pil_idefics3 import get_resize_output_image_size

        if not self._processor.do_image_splitting:
            return 0, 0
        tile, size = self._processor.max_image_size["longest_edge"], self._processor.size
        shape = size.height, size.width
        if size.longest_edge:
            shape = get_resize_output_image_size(_blank(image.height, image.width), size.longest_edge)
        size = self._sizes.resize_for_vision_encoder(_blank(*shape), tile)
        grid = size.height // tile, size.width // tile
        return (0, 0) if grid == (1, 1) else grid


PROCESSORS: dict[str, type[ImageProcessor]] = {  # by model_type
    "idefics3": Tiles,
    "qwen2_5_vl": Patches,
    "qwen3_vl": Patches,
    "qwen3_vl_moe": Patches,
    "qwen3_5": Patches,
    "qwen3_5_moe": Patches,
}


def image_processor(folder: str | Path, settings: Mapping[str, Any]) -> ImageProcessor:
    """Return the processor of a Hugging Face folder, with `settings` from data.image_processor. Raises UserError."""
    return _loaded(Path(folder).absolute(), json.dumps(settings, sort_keys=True))


@lru_cache(maxsize=4)
def _loaded(folder: Path, settings: str) -> ImageProcessor:
    keys = read_json(folder / "config.json")
    if (kind := PROCESSORS.get(str(keys.get("model_type")))) is None:
        raise UserError(
            f"data.images=true, but model.path={folder} is a {keys.get('model_type')} model; images need one of "
            + ", ".join(PROCESSORS)
        )
    if "image_token_id" not in keys:
        from transformers import CONFIG_MAPPING

        keys |= {"image_token_id": CONFIG_MAPPING[keys["model_type"]]().image_token_id}
    return kind(folder, keys, json.loads(settings))


def _blank(height: int, width: int) -> np.ndarray:
    """Return an image of this size that takes no memory."""
    return np.broadcast_to(np.uint8(0), (3, height, width))
