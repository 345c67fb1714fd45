"""An image's tokens and tensors, by transformers' processors."""

from functools import cached_property
from pathlib import Path

import transformers
from transformers.image_utils import load_image

from oracle.drawn import IMAGE


class Images:
    def __init__(self, model: Path, settings: dict) -> None:
        self._model, self._settings = model, settings
        self._config = transformers.AutoConfig.from_pretrained(model)
        self.token_id = self._config.image_token_id

    @cached_property
    def _processor(self):
        if self._config.model_type != "idefics3":
            return transformers.Qwen2VLImageProcessorPil.from_pretrained(self._model, **self._settings)
        tiles = transformers.Idefics3ImageProcessorPil.from_pretrained(self._model, **self._settings)
        side = self._config.vision_config.image_size // self._config.vision_config.patch_size
        tokenizer = transformers.AutoTokenizer.from_pretrained(self._model)
        return transformers.Idefics3Processor(tiles, tokenizer, image_seq_len=(side // self._config.scale_factor) ** 2)

    def read(self, file: Path) -> tuple[list[int], dict]:
        """The tokens that replace a chat template's placeholder, and the encoder's inputs."""
        image = load_image(str(file))
        if self._config.model_type != "idefics3":
            found = dict(self._processor(images=[image], return_tensors="pt"))
            return [IMAGE] * (len(found["pixel_values"]) // self._config.vision_config.spatial_merge_size**2), found
        found = self._processor(text="<image>", images=[image], return_tensors="pt", add_special_tokens=False)
        tokens = [IMAGE if token == self.token_id else token for token in found["input_ids"][0].tolist()]
        return tokens, {name: found[name][0] for name in ("pixel_values", "pixel_attention_mask")}

    def expanded(self, tokens: list[int], files: list[Path]) -> list[int]:
        left = map(self.read, files)
        return [one for token in tokens for one in (next(left)[0] if token == self.token_id else [token])]
