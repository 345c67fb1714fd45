"""Megatron's F.gelu is the tanh approximation when fused and the exact function when not."""

import pytest
import torch
import torch.nn.functional as F

from megarl.config import LearnerConfig
from megarl.learner.model import build_model, transformer_config
from megarl.models.family import read_hf_config


@pytest.mark.parametrize("fused", [False, True])
def test_gemmas_gelu_is_the_tanh_approximation_fused_or_not(mesh, gemma3_text, fused):
    hf_config, learner = read_hf_config(gemma3_text), LearnerConfig(megatron={"bias_activation_fusion": fused})
    layer = build_model(hf_config, transformer_config(hf_config, learner, "fp32"), mesh).layers[0]
    x = 8 * torch.randn(16, 1, 128, generator=torch.Generator().manual_seed(0))
    gate, up = F.linear(x, layer.mlp.linear_fc1.weight).chunk(2, -1)
    with torch.compiler.set_stance("force_eager"):
        found = layer.mlp(x)[0]
    errors = [
        (
            found - layer.norm_behind_mlp(F.linear(F.gelu(gate, approximate=kind) * up, layer.mlp.linear_fc2.weight))
        ).norm()
        for kind in ("tanh", "none")
    ]
    assert errors[0] < errors[1] / 20
