"""A multimodal folder's vision encoder, which is frozen: its tensors, and how the text model takes its outputs."""

import math
from copy import deepcopy
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from megarl.models.storage.weight_files import Stored, listed, stored_tensors
from megarl.models.weights import Manifest
from megarl.models.wrappers import TEXT, Wrapper, wrapper_of
from megarl.runtime.files import read_json
from megarl.types import UserError


def whole_config(folder: str | Path) -> Any:
    """Return the transformers configuration of text model and encoder together."""
    from transformers import CONFIG_MAPPING, AutoConfig

    if (wrapper := wrapper_of(folder)) and wrapper.model_type not in CONFIG_MAPPING:  # only its preview is
        keys = read_json(Path(folder) / "config.json")
        keys[TEXT] = wrapper.as_family(keys[TEXT])
        for section in (keys, keys[TEXT], keys.get("vision_config") or {}):
            section.pop("model_type", None)
        return wrapper.config_class(**keys)
    return AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False)


def build_encoder(folder: str | Path, dtype: torch.dtype) -> Any:
    """Return transformers' model without its text model, for `get_image_features`. The weights are not set."""
    from transformers import AutoModel
    from transformers.initialization import no_init_weights

    config = deepcopy(whole_config(folder))
    config.text_config.update({"num_hidden_layers": 0, "vocab_size": 1, "pad_token_id": None})
    with no_init_weights():
        model = AutoModel.from_config(config, dtype=dtype)
    for name in [name for name, _ in model.named_children() if name not in _wrapper(folder).encoder]:
        setattr(model, name, None)
    return model.eval().requires_grad_(False)


def encoder_shapes(folder: str | Path) -> dict[str, tuple[int, ...]]:
    """Return the encoder's tensors by config.json, under their published names."""
    with torch.device("meta"):
        model = build_encoder(folder, torch.float32)
    return {f"model.{name}": tuple(tensor.shape) for name, tensor in model.state_dict().items()}


@cache
def encoder_parameters(folder: str | Path) -> int:
    return sum(map(math.prod, encoder_shapes(folder).values()))


def encoder_tensors(folder: str | Path) -> dict[str, Stored]:
    """Return the encoder's tensors in the folder's files, under their published names."""
    modules = _wrapper(folder).encoder
    found = ((name.removeprefix("model."), stored) for name, stored in sorted(stored_tensors(Path(folder)).items()))
    return {f"model.{name}": stored for name, stored in found if name.partition(".")[0] in modules}


def check_encoder(folder: str | Path) -> None:
    """Raises UserError unless the folder's files hold the encoder that its config.json describes."""
    expected, found = encoder_shapes(folder), _shapes(folder)
    if wrong := [name for name in expected.keys() | found.keys() if expected.get(name) != found.get(name)]:
        raise UserError(
            f"model.path={folder}: the vision encoder's {listed(wrong)} are missing or don't fit config.json; use the "
            "whole published checkpoint, or data.images=false"
        )


def with_encoder(tensors: Manifest, folder: str | Path) -> Manifest:
    """Return the manifest for engines that run the whole multimodal model."""
    shapes = _shapes(folder)
    return replace(
        tensors,
        shapes=tensors.shapes | shapes,
        encoder=tuple(shapes),
        folder=str(folder),
        decoder=_wrapper(folder).decoder,
    )


def mrope_axes(folder: str | Path, frequencies: int) -> Tensor | None:
    """Return i64[frequencies]: whether each rotates by a token's time, row or column (0, 1, 2); None without M-RoPE.

    Raises UserError where transformers and vLLM would assume different things.
    """
    if not (wrapper := _wrapper(folder)).has_mrope:
        return None
    rope = whole_config(folder).text_config.rope_parameters
    sections = rope.get("mrope_section")
    is_published_order = bool(rope.get("mrope_interleaved")) == wrapper.interleaves_mrope
    if not (is_published_order and sections and len(sections) == 3 and sum(sections) == frequencies):
        raise UserError(
            f"model.path={folder}: images need mrope_interleaved={str(wrapper.interleaves_mrope).lower()}, and an "
            f"mrope_section of three numbers that add up to {frequencies}, in config.json's RoPE parameters; restore "
            "the published ones"
        )
    if not wrapper.interleaves_mrope:
        return torch.repeat_interleave(torch.tensor(sections))
    axes = torch.zeros(frequencies, dtype=torch.int64)
    for axis in (1, 2):
        axes[axis : 3 * sections[axis] : 3] = axis
    return axes


def deepstack_layers(folder: str | Path) -> int:
    """Return how many of the first layers have further features of an image added to their outputs (DeepStack)."""
    config = whole_config(folder)
    return len(config.vision_config.deepstack_visual_indexes) if _wrapper(folder).has_deepstack else 0


def _shapes(folder: str | Path) -> dict[str, tuple[int, ...]]:
    return {name: tuple(stored.view.get_shape()) for name, stored in encoder_tensors(folder).items()}


def _wrapper(folder: str | Path) -> Wrapper:
    wrapper = wrapper_of(folder)
    if not (wrapper and wrapper.encoder):
        raise UserError(f"data.images=true, but megarl has no vision encoder for model.path={folder}; use false")
    return wrapper
