"""Images in a Megatron model: their embeddings replace those of their tokens, and M-RoPE gives them rows and columns.

Every tensor- and context-parallel rank of the stages that take embeddings encodes its micro-batches' images itself.
"""

from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from megarl.batches.batching import RankMinibatch
from megarl.batches.image_tokens import ImageTokens
from megarl.batches.packing import MicroBatch
from megarl.config import DataConfig
from megarl.data.chat.image_processor import image_processor
from megarl.learner.mesh import Mesh
from megarl.learner.model import Stage
from megarl.learner.modules.packed import PackedSequences
from megarl.learner.modules.vision_encoder import VisionEncoder
from megarl.models.vision import deepstack_layers, mrope_axes
from megarl.ops.transfer import upload


class Vision:
    """The encoder of the model in `folder`, for `stages` of its architecture: the policy, a critic, a reference."""

    def __init__(self, folder: str, data: DataConfig, mesh: Mesh, stages: list[Stage]) -> None:
        config, levels = stages[0].config, deepstack_layers(folder)
        self.mesh, self.processor = mesh, image_processor(folder, data.image_processor)
        self.axes = mrope_axes(folder, len(config.rotary_inv_freq))
        self.is_sequence_parallel = config.sequence_parallel
        self.encoder: VisionEncoder | None = None
        if mesh.is_first_stage or any(layer.layer_number <= levels for layer in stages[0].layers):
            self.encoder = VisionEncoder(folder, self.processor, config.params_dtype, mesh.device)
        for stage in stages:
            if mesh.is_first_stage:
                stage.chunks[0].decoder.register_forward_pre_hook(_with_embeddings, with_kwargs=True)
            for layer in stage.layers:
                if layer.layer_number <= levels:
                    layer.register_forward_hook(partial(_with_features, layer.layer_number), with_kwargs=True)

    def of_pass(self, minibatch: RankMinibatch) -> tuple[RankMinibatch, PassImages | None]:
        """Return the mini-batch with its images as tokens, and what a pass needs of those; None if it has none."""
        sequences = [
            i for cut in minibatch.micro_batches for i in cut if minibatch.batch.images and minibatch.batch.images[i]
        ]
        if not sequences:
            return minibatch, None
        tokens = ImageTokens(self.processor, minibatch.batch, sequences)
        return replace(minibatch, batch=tokens.batch), PassImages(self, tokens)


class PassImages:
    """The images of a pass. All are encoded before its first micro-batch."""

    def __init__(self, vision: Vision, tokens: ImageTokens) -> None:
        self._vision, self._tokens = vision, tokens
        self._embeddings = vision.encoder.embeddings(tokens.images) if vision.encoder else []

    def add_to(self, packed: PackedSequences, micro: MicroBatch, own: MicroBatch) -> Tensor:
        """Give `packed` the images of a micro-batch; return the token ids of this context-parallel rank's part."""
        vision, mesh = self._vision, self._vision.mesh
        if vision.axes is not None and bool((micro.inputs < 0).any()):
            positions = self._tokens.positions(micro.inputs[0], packed.ends, packed.prefix)
            packed.mrope = upload(positions, mesh.device)[:, upload(vision.axes, mesh.device)]
        held = own.inputs[0].chunk(mesh.tp_size)[mesh.tp_rank] if vision.is_sequence_parallel else own.inputs[0]
        if self._embeddings and len(places := (held < 0).nonzero().flatten()):
            rows, order = (-1 - held[places]).sort()
            firsts = self._tokens.firsts
            parts = rows.tensor_split(torch.searchsorted(rows, firsts[1:-1]))
            values = [self._embeddings[i][part - firsts[i]] for i, part in enumerate(parts) if len(part)]
            packed.images = upload(places[order], mesh.device), upload(torch.cat(values), mesh.device)
        return own.inputs.masked_fill(own.inputs < 0, vision.processor.token_id)


def _with_embeddings(_: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, Any] | None:
    if not (images := getattr(kwargs["packed_seq_params"], "images", None)):
        return None
    places, values = images
    return args, kwargs | {"hidden_states": kwargs["hidden_states"].index_copy(0, places, values[:, :1])}


def _with_features(level: int, _: Any, __: Any, kwargs: dict[str, Any], output: tuple[Tensor, Any]) -> Any:
    if not (images := getattr(kwargs["packed_seq_params"], "images", None)):
        return None
    places, values = images
    return output[0].index_add(0, places, values[:, level : level + 1]), *output[1:]
