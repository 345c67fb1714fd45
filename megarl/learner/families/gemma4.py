"""Gemma 4 in Megatron, always with megarl's own attention and norms."""

import math
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from megatron.core.models.gpt.gpt_model import GPTModel
from megatron.core.tensor_parallel.layers import VocabParallelEmbedding
from megatron.core.tensor_parallel.mappings import all_gather_last_dim_from_tensor_parallel_region
from megatron.core.transformer.attention import SelfAttention
from megatron.core.transformer.identity_op import IdentityOp
from megatron.core.transformer.module import MegatronModule
from megatron.core.transformer.moe.moe_layer import MoELayer
from megatron.core.transformer.spec_utils import ModuleSpec
from megatron.core.transformer.transformer_block import TransformerBlockSubmodules
from megatron.core.transformer.transformer_config import TransformerConfig
from megatron.core.transformer.transformer_layer import TransformerLayer
from torch import Tensor

from megarl.config import LearnerConfig
from megarl.learner.families.gemma3 import Gemma3Builder
from megarl.learner.modules.layers import ReplicatedLinear, RMSNorm, layer_numbers
from megarl.models.families.gemma4 import Gemma4
from megarl.models.layouts import AttentionShape
from megarl.runtime.libraries.patches import expect
from megarl.types import UserError


class Gemma4Builder(Gemma3Builder):
    arch: Gemma4

    def check(self, learner: LearnerConfig, dtype: torch.dtype) -> None:
        if learner.megatron.get("moe_shared_expert_overlap"):
            raise UserError("learner.megatron.moe_shared_expert_overlap would skip this model's norms; remove it")
        if self.arch.passes_through_layers and learner.megatron.get("recompute_granularity") == "full":
            raise UserError("learner.megatron.recompute_granularity=full would lose gradients of this model; remove it")

    def fields(self, hf_config: Any, learner: LearnerConfig, with_transformer_engine: bool) -> dict[str, Any]:
        return {"softmax_scale": 1.0, "hetereogenous_dist_checkpoint": True}

    def block_spec(self, config: TransformerConfig, virtual_stage: int | None) -> TransformerBlockSubmodules:
        expect("SelfAttention.get_query_key_value_tensors", "MoELayer.forward", "TransformerBlock.forward")
        block = super().block_spec(config, virtual_stage)
        layers = zip(layer_numbers(config, virtual_stage), block.layer_specs, strict=True)
        return replace(block, layer_specs=[self._layer_spec(number, spec) for number, spec in layers])

    def _layer_spec(self, number: int, spec: ModuleSpec) -> ModuleSpec:
        parts, attention = spec.submodules, spec.submodules.self_attention
        params = attention.params | {"shape": self.arch.shapes[number]}
        parts.self_attention = replace(attention, module=Attention, params=params)
        if self.arch.experts:
            parts.pre_mlp_layernorm, parts.mlp = IdentityOp, partial(Mixture, **parts.mlp.keywords)
        else:
            parts.mlp = partial(_mlp_of_width, parts.mlp, self.arch.widths[number])
        return replace(spec, module=Layer, params={"per_layer_features": self.arch.per_layer_features})

    def finish(self, model: GPTModel, device: torch.device) -> None:
        super().finish(model, device)
        if not model.pre_process:  # all that follows is for models that have a single chunk
            return
        if self.arch.per_layer_features:
            model.embedding.per_layer = PerLayerEmbedding(model.config, self.arch, model.vocab_size)
        if self.arch.passes_through_layers:
            model.register_forward_pre_hook(_with_context, with_kwargs=True)
        if self.arch.per_layer_features:
            model.decoder.register_forward_pre_hook(partial(_embed_layers, model.embedding.per_layer), with_kwargs=True)


def _mlp_of_width(build: Callable[..., Any], features: int, config: TransformerConfig, **options: Any) -> Any:
    """Megatron's MLP applies its argument ffn_hidden_size only to its first linear layer."""
    config = copy(config)
    config.ffn_hidden_size = features
    return build(config=config, ffn_hidden_size=features, **options)


@dataclass
class Context:
    """What the layers of E2B and E4B share in one forward pass. Megatron hands it from layer to layer."""

    token_ids: Tensor  # i64[B, S]
    embeddings: tuple[Tensor, ...] = ()  # [S or S/tp, B, features] for each layer
    keys_and_values: dict[int | None, tuple[Tensor, Tensor]] = field(default_factory=dict)  # the latest, by window


def _with_context(_: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, Any]:
    return args, kwargs | {"extra_block_kwargs": {"context": Context(args[0])}}


def _embed_layers(embedding: PerLayerEmbedding, _: Any, __: Any, kwargs: dict[str, Any]) -> None:
    kwargs["context"].embeddings = embedding(kwargs["context"].token_ids, kwargs["hidden_states"])


class PerLayerEmbedding(MegatronModule):
    """Each layer's own embedding of a token: a looked-up vector plus a projection of the token's usual embedding."""

    def __init__(self, config: TransformerConfig, arch: Gemma4, padded_vocabulary: int) -> None:
        super().__init__(config)
        self.features, outputs = arch.per_layer_features, arch.num_layers * arch.per_layer_features
        self.embedding = VocabParallelEmbedding(
            padded_vocabulary,
            outputs,
            init_method=config.init_method,
            reduce_scatter_embeddings=config.sequence_parallel,
            config=config,
        )
        self.projection = ReplicatedLinear(config, outputs)
        self.norm = RMSNorm(config, self.features, config.layernorm_epsilon)

    def forward(self, token_ids: Tensor, hidden: Tensor) -> tuple[Tensor, ...]:
        """token_ids i64[B, S], hidden [S or S/tp, B, H] -> [S or S/tp, B, features] for each layer"""
        looked_up = self.embedding(token_ids) * math.sqrt(self.features)
        looked_up = looked_up if self.config.sequence_parallel else looked_up.transpose(0, 1)
        projected = self.projection(hidden)[0] * self.config.hidden_size**-0.5
        projected, looked_up = (part.unflatten(-1, (-1, self.features)) for part in (projected, looked_up))
        return ((self.norm(projected) + looked_up) * 2**-0.5).unbind(2)


class Layer(TransformerLayer):
    """Gemma 3's layer, followed by the layer's own embedding, if any, and by a stored factor."""

    def __init__(self, config: TransformerConfig, *args: Any, per_layer_features: int, **kwargs: Any) -> None:
        super().__init__(config, *args, **kwargs)
        self.register_buffer("layer_scalar", torch.ones(1))
        if per_layer_features:
            self.per_layer_gate = ReplicatedLinear(config, per_layer_features)
            self.per_layer_output = ReplicatedLinear(config, config.hidden_size, per_layer_features)
            self.per_layer_norm = RMSNorm(config, config.hidden_size, config.layernorm_epsilon)

    def forward(self, *args: Any, context: Context | None = None, **kwargs: Any) -> tuple[Tensor, Context | None]:
        self.self_attention.shared = context.keys_and_values if context else None
        try:
            hidden, _ = super().forward(*args, **kwargs)
        finally:
            self.self_attention.shared = None
        if context and context.embeddings:
            gate = F.gelu(self.per_layer_gate(hidden)[0], approximate="tanh")
            added, _ = self.per_layer_output(gate * context.embeddings[self.layer_number - 1])
            hidden = hidden + self.per_layer_norm(added)
        return hidden * self.layer_scalar, context


class Attention(SelfAttention):
    """Attention of a layer's own shape, with a norm without weights on the values."""

    shared: dict[int | None, tuple[Tensor, Tensor]] | None = None  # of the `Context`, during the layer's forward pass

    def __init__(self, config: TransformerConfig, submodules: Any, *, shape: AttentionShape, **kwargs: Any) -> None:
        def projections(inputs: int, _: int, **options: Any) -> torch.nn.Module:
            return submodules.linear_qkv(inputs, shape.features, **options)

        config = copy(config)
        config.kv_channels, config.num_query_groups = shape.head_dim, shape.num_query_groups
        super().__init__(config, replace(submodules, linear_qkv=projections), **kwargs)
        self.shape = shape
        if shape.projections == "q":
            self.k_layernorm: Any = None

    def get_query_key_value_tensors(self, hidden: Tensor, *_: Any, **__: Any) -> tuple[Tensor, Tensor, Tensor]:
        """hidden [S or S/tp, B, H] -> this rank's queries [S, B, n, D], keys and values [S, B, g, D], before RoPE"""
        shape, group = self.shape, self.pg_collection.tp
        projected, _ = self.linear_qkv(hidden)
        if shape.projections == "q":
            assert self.shared is not None
            key, shared_value = (x.to(projected.dtype) for x in self.shared[shape.window])  # layer_check.py widens
            return self.q_layernorm(projected.unflatten(-1, (-1, shape.head_dim))), key, shared_value
        ranks_per_group = max(group.size() // shape.num_query_groups, 1)
        if ranks_per_group > 1:  # the shards cut through the groups
            projected = all_gather_last_dim_from_tensor_parallel_region(projected, group=group)
            projected = projected.chunk(shape.num_query_groups, -1)[group.rank() // ranks_per_group]
        query, key, *value = projected.unflatten(-1, (-1, sum(shape.group_rows))).split(shape.group_rows, -1)
        query = query.chunk(ranks_per_group, -1)[group.rank() % ranks_per_group]
        values = F.rms_norm((value[0] if value else key).float(), (shape.head_dim,), eps=self.config.layernorm_epsilon)
        keys_and_values = self.k_layernorm(key), values.to(key.dtype)
        if self.shared is not None:
            self.shared[shape.window] = keys_and_values
        return self.q_layernorm(query.reshape(*query.shape[:2], -1, shape.head_dim)), *keys_and_values


class Mixture(MoELayer):
    """Experts beside the MLP, which is Megatron's shared expert. Both, and the router, norm the input themselves."""

    def __init__(self, config: TransformerConfig, *args: Any, **kwargs: Any) -> None:
        super().__init__(config, *args, **kwargs)
        norm = partial(RMSNorm, config, config.hidden_size, config.layernorm_epsilon)
        self.norm_before_shared, self.norm_behind_shared = norm(), norm()
        self.norm_before_routed, self.norm_behind_routed = norm(), norm()
        self.norm_before_router, self.expert_scale = norm(), ExpertScale(config)

    def shared_experts_compute(self, hidden: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        return self.norm_behind_shared(super().shared_experts_compute(self.norm_before_shared(hidden), *args, **kwargs))

    def route(self, hidden: Tensor, *args: Any, **kwargs: Any) -> tuple[Tensor, Tensor]:
        scaled = self.norm_before_router(hidden) * self.config.hidden_size**-0.5
        probs, routing_map = super().route(scaled, *args, **kwargs)
        return self.expert_scale(probs), routing_map

    def preprocess(self, hidden: Tensor, *args: Any, **kwargs: Any) -> tuple[Tensor, Tensor]:
        return super().preprocess(self.norm_before_routed(hidden), *args, **kwargs)

    def postprocess(self, routed: Tensor, shared: Tensor) -> Tensor:
        return self.norm_behind_routed(super().postprocess(routed, None)) + shared


class ExpertScale(torch.nn.Module):
    """A trained factor on each expert's routing weight."""

    def __init__(self, config: TransformerConfig) -> None:
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(config.num_moe_experts, dtype=config.params_dtype))
        self.weight.sequence_parallel = config.sequence_parallel  # type: ignore[attr-defined]  # Megatron sums grads

    def forward(self, probs: Tensor) -> Tensor:
        return probs * self.weight
