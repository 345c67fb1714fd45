"""Experts without a gate, as Nemotron has them, for vLLM's CPU build, whose kernels have only gated ones."""

from typing import Any

import torch.nn.functional as F
from torch import Tensor
from vllm.model_executor.layers.fused_moe.activation import MoEActivation
from vllm.model_executor.layers.fused_moe.config import FusedMoEConfig
from vllm.model_executor.layers.fused_moe.experts.cpu_moe import CPUUnquantizedExperts
from vllm.model_executor.layers.fused_moe.oracle import unquantized

from megarl.runtime.libraries.patches import expect, original, patch


class SquaredReluExperts(CPUUnquantizedExperts):
    """Plain torch, one expert after another."""

    @staticmethod
    def _supports_no_act_and_mul() -> bool:
        return True

    @staticmethod
    def _supports_activation(activation: MoEActivation) -> bool:
        return activation == MoEActivation.RELU2_NO_MUL

    @classmethod
    def _supports_grouped_gemm(cls, moe_config: Any) -> tuple[bool, None]:
        return True, None

    def process_weights_after_loading(self, layer: Any) -> None:
        """Leave the weights unpacked."""

    def apply(  # type: ignore[override]
        self,
        output: Tensor,
        hidden_states: Tensor,
        w1: Tensor,
        w2: Tensor,
        topk_weights: Tensor,
        topk_ids: Tensor,
        **_: Any,
    ) -> None:
        total = hidden_states.new_zeros(output.shape, dtype=topk_weights.dtype)
        for expert in topk_ids.unique().tolist():
            tokens, places = (topk_ids == expert).nonzero().unbind(1)
            features = F.linear(hidden_states[tokens], w1[expert]).relu().square()
            total.index_add_(0, tokens, F.linear(features, w2[expert]) * topk_weights[tokens, places, None])
        output.copy_(total)


def add_ungated_experts() -> None:
    """Have vLLM try these experts after its own. Call this on CPUs, before it builds a model."""
    expect("CPUUnquantizedExperts._supports_grouped_gemm")
    kernels_of = original(unquantized, "backend_to_kernel_cls")
    patch(unquantized, "backend_to_kernel_cls", lambda backend: [*kernels_of(backend), SquaredReluExperts])
    check = original(FusedMoEConfig, "FusedMoEConfig.__post_init__")

    def check_unless_ungated(config: FusedMoEConfig) -> None:
        try:
            check(config)
        except NotImplementedError:  # its last statement refuses ungated experts on CPUs
            if config.activation != MoEActivation.RELU2_NO_MUL:
                raise

    patch(FusedMoEConfig, "FusedMoEConfig.__post_init__", check_unless_ungated)
