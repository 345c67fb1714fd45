"""Transformer Engine's layers are used only where its attention has a fused kernel."""

from contextlib import nullcontext
from dataclasses import replace

import pytest
import torch
from transformers import AutoConfig

from megarl.config import LearnerConfig
from megarl.config.attention import Kernels, check_deterministic, missing_kernel
from megarl.learner.families import builder_of, deepseek_v3
from megarl.models.family import architecture
from megarl.types import UserError

A100, ADA, H100, B200 = (Kernels(sm) for sm in ((8, 0), (8, 9), (9, 0), (10, 0)))
RTX_5090 = Kernels((12, 0), transformer_engine="2.17.1")
CP = {"context_parallel_size": 2}


@pytest.mark.parametrize(
    ("family", "head_dim", "kernels", "options", "reason"),
    [
        ("qwen3", 128, replace(A100, flash=True), CP, None),
        ("qwen3", 128, RTX_5090, {}, "wrong gradients"),
        ("qwen3", 128, replace(RTX_5090, flash=True), {"attention_backend": "fused"}, "wrong gradients"),
        ("qwen3", 128, replace(RTX_5090, flash=True), {"attention_backend": "flash"}, None),
        ("qwen3", 128, RTX_5090, {"packing": False}, None),
        ("qwen3", 128, replace(RTX_5090, transformer_engine="2.18.0"), {}, None),
        ("qwen3", 128, H100, {"attention_backend": "varlen"}, "megarl's own"),
        ("gpt_oss", 64, H100, {}, None),
        ("gpt_oss", 64, B200, {"attention_backend": "fused"}, None),
        ("gpt_oss", 64, replace(A100, flash=True), {}, "need Hopper"),
        ("gpt_oss", 64, RTX_5090, {}, "need Hopper"),
        ("gpt_oss", 64, replace(H100, cudnn=91700), {}, "cuDNN 9.18"),
        ("gpt_oss", 64, replace(H100, deterministic=True), {}, "no deterministic"),
        ("gpt_oss", 64, replace(H100, flash=True), {"attention_backend": "flash"}, "flash has no attention sinks"),
        ("gpt_oss", 32, H100, {}, "wrong with head_dim=32"),
        ("gpt_oss", 64, H100, CP, "ring attention"),
        ("gemma3_text", 256, H100, {}, None),
        ("gemma3_text", 256, H100, CP, "ring attention"),
        ("gemma3_text", 128, B200, {}, None),
        ("gemma3_text", 256, B200, {}, "head_dim=256"),
        ("gemma3_text", 256, replace(B200, flash=True), {}, None),
        ("gemma3_text", 256, replace(B200, flash=True), {"attention_backend": "fused"}, "head_dim=256"),
        ("gemma3_text", 256, replace(A100, flash=True), {}, None),
        ("gemma3_text", 256, replace(ADA, flash=True), {}, "head_dim=256"),
    ],
)
def test_a_model_without_a_fused_kernel_is_told_why(family, head_dim, kernels, options, reason):
    arch = architecture(AutoConfig.for_model(family, head_dim=head_dim))
    found = missing_kernel(arch, LearnerConfig(**options), kernels)
    assert reason in found if reason else found is None


def test_latent_attention_has_a_kernel_on_blackwell_only_with_flash_attn():
    arch, learner = architecture(AutoConfig.for_model("deepseek_v3")), LearnerConfig()
    found = [missing_kernel(arch, learner, kernels) for kernels in (H100, replace(B200, flash=True), B200)]
    assert found[:2] == [None, None] and "head_dim=192" in found[2]


@pytest.mark.parametrize("options", [{"packing": False}, {"megatron": {"recompute_modules": ["mla_up_proj"]}}])
def test_latent_attention_refuses_what_the_emulated_gpu_has_not_shown(options, monkeypatch):
    monkeypatch.setattr(deepseek_v3, "uses_transformer_engine", lambda _: True)
    builder = builder_of(architecture(AutoConfig.for_model("deepseek_v3")))
    builder.check(LearnerConfig(), torch.bfloat16)
    with pytest.raises(UserError, match=f"^learner.{next(iter(options))}.* is not supported"):
        builder.check(LearnerConfig(**options), torch.bfloat16)


@pytest.mark.parametrize(
    ("kernels", "options", "is_refused"),
    [
        ({}, {}, True),
        ({"deterministic": False}, {}, False),
        ({"cudnn": 92500}, {}, False),
        ({"flash": True}, {"attention_backend": "flash"}, False),
        ({}, {"micro_batch_tokens": 2048}, False),
    ],
)
def test_deterministic_attention_is_refused_where_its_workspace_cannot_fit(kernels, options, is_refused):
    arch = architecture(AutoConfig.for_model("qwen2", num_attention_heads=28, num_key_value_heads=4, hidden_size=3584))
    with pytest.raises(UserError, match="needs 448 GiB") if is_refused else nullcontext():
        check_deterministic(
            arch, LearnerConfig(**options), replace(H100, **{"deterministic": True} | kernels), 80 << 30
        )
