"""The checks of a model that is to take images, before a rank starts."""

from importlib.util import find_spec

import numpy as np

from megarl.config import Config
from megarl.config.jobs import OFFLINE_JOBS
from megarl.data.chat.image_processor import Patches, image_processor
from megarl.models.family import architecture, read_hf_config
from megarl.models.vision import check_encoder, mrope_axes
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import harmful
from megarl.types import Image, UserError


def check_vision(config: Config, path: str, command: str, weights: bool) -> None:
    """Raise UserError if `command` can't give images to the model in `path`."""
    processor, hf_config = image_processor(path, config.data.image_processor), read_hf_config(path)
    if mistake := processor.misread():
        harmful(Harmful.IMAGE_SETTING, mistake, "data.image_processor")
    mrope_axes(path, len(architecture(hf_config).rotary(hf_config)[0]))
    if weights:
        check_encoder(path)
    if command != "eval" and not config.learner.packing:
        raise UserError("learner.packing=false: images need packed micro-batches; use true")
    has_engines_here = command not in OFFLINE_JOBS and config.rollout.placement != "ray"
    if weights and has_engines_here and isinstance(processor, Patches) and not find_spec("torchvision"):
        raise UserError("data.images=true: vLLM needs torchvision for Qwen's images; install the build for your torch")


def check_same_images(config: Config, reference: str) -> None:
    """Raise UserError unless the reference turns an image into the same tokens as the policy."""
    ours, theirs = (image_processor(path, config.data.image_processor) for path in (config.model.path, reference))
    probes = [Image("", "", width, height) for width, height in ((32, 32), (300, 200), (700, 1100), (8192, 8192))]
    if ours.token_id != theirs.token_id or any(not np.array_equal(ours.tokens(x), theirs.tokens(x)) for x in probes):
        raise UserError(
            f"model.reference={reference} tokenizes images differently from the policy; use a model with the same "
            "image processor"
        )
