"""Qwen4 in Megatron: Qwen3.5's blocks between gated residual streams, with sparse attention and n-gram embeddings."""

from dataclasses import replace
from functools import partial
from typing import Any

import torch
from megatron.core.models.gpt.gpt_model import GPTModel
from megatron.core.transformer.identity_op import IdentityOp
from megatron.core.transformer.spec_utils import ModuleSpec
from megatron.core.transformer.transformer_block import TransformerBlockSubmodules
from megatron.core.transformer.transformer_config import TransformerConfig
from megatron.core.transformer.transformer_layer import TransformerLayer
from megatron.core.utils import make_viewless_tensor
from torch import Tensor

from megarl.learner.families.qwen3_5 import Qwen3_5Builder
from megarl.learner.modules.delta_net import GatedNorm, SigmoidGatedNorm
from megarl.learner.modules.layers import layer_numbers
from megarl.learner.modules.ngram_embedding import NgramEmbedding
from megarl.learner.modules.packed import PackedSequences
from megarl.learner.modules.selected_keys import IndexedAttention, SparseAttention
from megarl.learner.modules.streams import StreamGate, StreamMixer, with_output
from megarl.models.families.qwen4 import Qwen4
from megarl.runtime.libraries.patches import expect

Arguments = tuple[tuple[Any, ...], dict[str, Any]]


class Qwen4Builder(Qwen3_5Builder):
    arch: Qwen4

    def block_spec(self, config: TransformerConfig, virtual_stage: int | None) -> TransformerBlockSubmodules:
        expect("TransformerBlock.forward")
        block = super().block_spec(config, virtual_stage)
        layers = zip(layer_numbers(config, virtual_stage), block.layer_specs, strict=True)
        return TransformerBlockSubmodules(
            layer_specs=[self._layer_spec(config, number, spec) for number, spec in layers],
            layer_norm=partial(StreamMixer, streams=self.arch.streams, rank=self.arch.stream_rank),
        )

    def _layer_spec(self, config: TransformerConfig, number: int, spec: ModuleSpec) -> ModuleSpec:
        attention, is_linear = spec.submodules.self_attention, self.arch.linear[number]
        changes: dict[str, Any] = {"core_attention": SparseAttention}
        if is_linear:
            changes = {"out_norm": SigmoidGatedNorm if self.arch.has_sigmoid_gate else GatedNorm}
        else:
            params = attention.params | {"indexer": self.arch.indexer}
            attention = replace(attention, module=IndexedAttention, params=params)
        if config.with_transformer_engine:  # its usual first layer includes a norm
            from megatron.core.extensions.transformer_engine import TEColumnParallelLinear

            changes["in_proj" if is_linear else "linear_qkv"] = TEColumnParallelLinear
        submodules = replace(
            spec.submodules,
            input_layernorm=IdentityOp,
            self_attention=replace(attention, submodules=replace(attention.submodules, **changes)),
            pre_mlp_layernorm=IdentityOp,
            sharded_state_dict_keys_map={},
        )
        return ModuleSpec(Layer, params={"arch": self.arch}, submodules=submodules)

    def model_options(self, config: TransformerConfig) -> dict[str, Any]:
        return {"position_embedding_type": "none"}

    def finish(self, model: GPTModel, device: torch.device) -> None:
        if model.pre_process:
            model.decoder.register_forward_pre_hook(partial(_as_streams, self.arch.streams), with_kwargs=True)
        for layer in model.decoder.layers:
            if layer.ngrams:
                model.register_forward_pre_hook(partial(_with_ngrams, layer.ngrams), with_kwargs=True)


def _as_streams(streams: int, _: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments:
    return args, kwargs | {"hidden_states": kwargs["hidden_states"].repeat(1, 1, streams)}


def _with_ngrams(ngrams: NgramEmbedding, _: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments:
    """Look the n-grams up once. Megatron hands `context` from layer to layer, and keeps it for recomputation."""
    looked_up = ngrams.look_up(args[0], kwargs.get("packed_seq_params"))
    return args, kwargs | {"extra_block_kwargs": {"context": looked_up}}


class Layer(TransformerLayer):
    def __init__(self, config: TransformerConfig, *args: Any, arch: Qwen4, **kwargs: Any) -> None:
        super().__init__(config, *args, **kwargs)
        self.ngrams = None
        if arch.ngrams and arch.ngrams.layer == self.layer_number - 1:
            self.ngrams = NgramEmbedding(config, arch.ngrams, arch.streams)
        self.attention_gate = StreamGate(config, streams=arch.streams, rank=arch.stream_rank)
        self.mlp_gate = StreamGate(config, streams=arch.streams, rank=arch.stream_rank)

    def forward(
        self,
        hidden_states: Tensor,
        *,
        context: Tensor | None = None,
        packed_seq_params: PackedSequences | None = None,
        padding_mask: Tensor | None = None,
        **_: Any,
    ) -> tuple[Tensor, Tensor | None]:
        """The streams [S or S/tp, B, streams x H], and the looked-up n-grams until their layer has taken them."""
        streams = hidden_states
        if self.ngrams:
            streams, context = streams + self.ngrams(streams, context, packed_seq_params), None
        hidden, shares = self.attention_gate(streams)
        output, _bias = self.self_attention(hidden, attention_mask=None, packed_seq_params=packed_seq_params)
        streams = with_output(streams, output, shares)
        hidden, shares = self.mlp_gate(streams)
        output, _bias = self.mlp(hidden, padding_mask=padding_mask)
        streams = with_output(streams, output, shares)
        return make_viewless_tensor(streams, requires_grad=streams.requires_grad, keep_graph=True), context
