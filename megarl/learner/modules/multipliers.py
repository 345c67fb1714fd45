"""Constant factors on embeddings, queries, residual branches and logits.

They are applied outside the embedding, attention and MLP modules, whose outputs `megarl diff` compares.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from megatron.core.models.gpt.gpt_model import GPTModel
from megatron.core.transformer.spec_utils import ModuleSpec
from torch import Tensor

from megarl.models.architecture import Multipliers


def with_scaled_branches(layer: ModuleSpec, factor: float) -> ModuleSpec:
    """Return the spec of a layer without biases that adds `factor` times the outputs of its attention and MLP."""

    def add(branch: tuple[Tensor, None], residual: Tensor, dropout: float) -> Tensor:
        return torch.add(residual, branch[0], alpha=factor)

    def bias_dropout_add(training: bool, fused: bool) -> Callable[..., Tensor]:
        return add

    return replace(
        layer, submodules=replace(layer.submodules, self_attn_bda=bias_dropout_add, mlp_bda=bias_dropout_add)
    )


def scale_embeddings_and_logits(model: GPTModel, multipliers: Multipliers) -> None:
    """The fused loss never holds all logits, so the output layer's input is scaled in their place."""
    if model.pre_process and multipliers.embedding != 1:
        model.decoder.register_forward_pre_hook(partial(_with_scaled_input, multipliers.embedding), with_kwargs=True)
    if model.post_process and multipliers.logits != 1:
        model.decoder.final_layernorm.register_forward_hook(lambda _, __, hidden: hidden * multipliers.logits)


def _with_scaled_input(factor: float, _: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, Any]:
    return args, kwargs | {"hidden_states": kwargs["hidden_states"] * factor}


def scale_queries(core_attention: torch.nn.Module, features: int, factor: float) -> None:
    """Multiply the first `features` of every query head, before or after RoPE, with which this commutes."""

    def with_scaled_query(_: Any, args: tuple[Any, ...]) -> tuple[Any, ...]:
        query, *others = args
        if features == query.size(-1):
            return query * factor, *others
        scaled, rest = query.split([features, query.size(-1) - features], dim=-1)
        return torch.cat([scaled * factor, rest], dim=-1), *others

    core_attention.register_forward_pre_hook(with_scaled_query)
