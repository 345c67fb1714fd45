"""gpt-oss in Megatron: biases on all linear layers, clamped gates, and attention sinks."""

from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from megatron.core.fusions.fused_bias_geglu import quick_gelu
from megatron.core.models.gpt.gpt_model import GPTModel
from megatron.core.transformer.moe.experts import TEGroupedMLP
from megatron.core.transformer.transformer_config import TransformerConfig
from torch import Tensor

from megarl.config import LearnerConfig
from megarl.learner.families.builder import Builder
from megarl.learner.modules.experts import share_of_bias
from megarl.runtime.libraries.patches import patch


@dataclass
class BiasedConfig(TransformerConfig):
    """Megatron refuses to shard experts with biases, as each shard would add the output's; see `share_of_bias`."""

    def __post_init__(self) -> None:
        assert not (self.moe_grouped_gemm and self.bias_dropout_fusion), "grouped experts have no bias_dropout_fusion"
        assert not self.use_transformer_engine_op_fuser, "fused experts would add their biases on every shard"
        assert not self.use_te_activation_func, "Transformer Engine's activation would not be clamped"
        self.add_bias_linear = False
        super().__post_init__()
        self.add_bias_linear = True


class GptOssBuilder(Builder):
    config_class = BiasedConfig

    def fields(self, hf_config: Any, learner: LearnerConfig, with_transformer_engine: bool) -> dict[str, Any]:
        return {
            "activation_func": quick_gelu,
            "activation_func_clamp_value": hf_config.swiglu_limit,
            "glu_linear_offset": 1.0,
            "softmax_type": "learnable",
        }

    def finish(self, model: GPTModel, device: torch.device) -> None:
        super().finish(model, device)
        for layer in model.decoder.layers:
            sinks, experts = layer.self_attention.core_attention.softmax_offset, layer.mlp.experts
            # Transformer Engine shards the sinks but doesn't mark them: the gradient norm would count only rank 0's.
            sinks.tensor_model_parallel, sinks.partition_dim, sinks.partition_stride = True, 0, 1
            # Megatron would sum an output bias's gradient over tensor-parallel ranks, which may hold other experts.
            for param in experts.parameters():
                param.sequence_parallel = False
            if isinstance(experts, TEGroupedMLP):
                ranks = model.config.expert_tensor_parallel_size
                patch(experts, "TEGroupedMLP._apply_bias", partial(_with_biases, ranks))


def _with_biases(ranks: int, output: Tensor, biases: list[Tensor], counts: list[int], probs: Tensor) -> Tensor:
    """Add this rank's share of each expert's bias to that expert's rows, weighted by their routing probabilities."""
    experts = zip(output.flatten(0, -2).split(counts), biases, probs.split(counts), strict=True)
    rows = [expert_rows + share_of_bias(bias, ranks) * expert_probs for expert_rows, bias, expert_probs in experts]
    return torch.cat(rows).view_as(output).to(output.dtype)
