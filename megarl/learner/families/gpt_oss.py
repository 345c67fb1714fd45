"""gpt-oss in Megatron: biases on all linear layers, clamped gates, and attention sinks."""

from __future__ import annotations

from typing import Any

from megatron.core.activations import quick_gelu

from megarl.config import LearnerConfig
from megarl.learner.families.builder import Builder


class GptOssBuilder(Builder):
    def fields(self, hf_config: Any, learner: LearnerConfig, with_transformer_engine: bool) -> dict[str, Any]:
        return {
            "activation_func": quick_gelu,
            "activation_func_clamp_value": hf_config.swiglu_limit,
            "glu_linear_offset": 1.0,
            "add_bias_linear": True,
            "softmax_type": "learnable",
        }
