"""What is particular to Qwen3.5: its published form, and what is refused. Its numbers are in every family's tests."""

import json
import shutil
import sys
from types import SimpleNamespace

import pytest
import torch
from multimodal import wrap
from published_models import QWEN3_5_4B
from safetensors.torch import load_file, save_file

from megarl.commands import diff
from megarl.config import LearnerConfig, parse_config
from megarl.config.overrides import apply_overrides
from megarl.learner import megatron_patches
from megarl.learner.conversion.compare import _hidden
from megarl.learner.conversion.convert import convert
from megarl.learner.families import builder_of
from megarl.loop.preflight import check_model
from megarl.models.family import architecture, read_hf_config
from megarl.models.storage.hugging_face import HuggingFaceFiles, save_hf_model
from megarl.models.weights import to_store
from megarl.planner.kv_cache import cached_per_sequence
from megarl.types import UserError


def config_of(folder, *overrides):
    values = {"model": {"path": str(folder), "precision": "bf16"}, "rollout": {"max_response_tokens": 8}}
    values["data"] = {"train": "arithmetic", "max_prompt_tokens": 16}
    apply_overrides(values, list(overrides))
    return parse_config(values)


def published(folder, **changes):
    keys = {"model_type": "qwen3_5", "architectures": ["Qwen3_5ForConditionalGeneration"], "image_token_id": 248056}
    text = {key: value for key, value in QWEN3_5_4B.items() if key != "architectures"} | changes
    (folder / "config.json").write_text(json.dumps(keys | {"text_config": text, "tie_word_embeddings": True}))
    return architecture(read_hf_config(folder))


def test_a_checkpoint_in_the_published_form_converts_there_and_back_bit_for_bit(qwen3_5_moe_text, mesh, tmp_path):
    """Multimodal, with stacked experts, in bf16 but for A_log and the delta nets' norms."""
    wrapped, source = wrap(shutil.copytree(qwen3_5_moe_text, tmp_path / "wrapped"), "qwen3_5_moe"), tmp_path / "source"
    arch = architecture(read_hf_config(wrapped))
    save_hf_model(source, wrapped, to_store(HuggingFaceFiles(wrapped).tensors(arch), arch))
    tensors = {
        name: tensor.clone() if name.endswith(("A_log", "linear_attn.norm.weight")) else tensor.bfloat16()
        for name, tensor in load_file(source / "model.safetensors").items()
    }
    save_file(tensors, source / "model.safetensors", metadata={"format": "pt"})
    layer = "model.language_model.layers.0."
    assert {layer + "mlp.experts.gate_up_proj", layer + "linear_attn.in_proj_qkv.weight", "mtp.fc.weight"} < {*tensors}
    assert "in bf16" in convert("to-megatron", source, tmp_path / "megatron", None, mesh, certify=True)
    convert("to-hf", tmp_path / "megatron", tmp_path / "back", None, mesh)
    back = load_file(tmp_path / "back/model.safetensors")
    assert {name: tensor.dtype for name, tensor in back.items()} == {name: t.dtype for name, t in tensors.items()}
    assert [name for name in tensors if not torch.equal(back[name], tensors[name])] == []


def test_an_engine_caches_eight_layers_and_keeps_the_states_of_the_others(tmp_path):
    arch, config = published(tmp_path, output_gate_type="swish"), config_of(tmp_path)
    assert arch.tied_embeddings and arch.linear == (True, True, True, False) * 8
    states = 24 * (32 * 128 * 128 * 4 + 3 * 8192 * 2)
    assert cached_per_sequence(config, arch, 1000) == 1000 * 8 * 2 * 4 * 256 * 2 + states


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"output_gate_type": "sigmoid"}, 'output_gate_type="sigmoid" is not supported'),
        ({"attn_output_gate": False}, "attn_output_gate=false is not supported"),
        ({"layer_types": ["sliding_attention"] * 32}, "layer_types has sliding_attention"),
        ({"linear_num_key_heads": 12}, "linear_num_key_heads=12 does not divide linear_num_value_heads=32"),
        ({"linear_conv_kernel_dim": 0}, "linear_conv_kernel_dim=0 is not a number above 0"),
    ],
)
def test_a_config_that_would_compute_something_else_is_refused(changes, words, tmp_path):
    with pytest.raises(UserError, match=words):
        published(tmp_path, **changes)


@pytest.mark.parametrize(
    ("overrides", "words"),
    [
        ("learner.context_parallel_size=4 learner.tensor_model_parallel_size=2", "4 linear-attention key heads"),
        (
            "model.precision=fp8 learner.tensor_model_parallel_size=2",
            "in_proj has 776; use learner.tensor_model_parallel_size=1",
        ),
        ("learner.megatron.deterministic_mode=true", "doesn't support sequence packing"),
        ("model.precision=fp32", "vLLM runs this model's linear attention only in bf16"),
        ("rollout.vllm.enable_prefix_caching=true", "CPUs can't cache this model's states"),
    ],
)
def test_what_does_not_work_is_refused_in_one_line_before_the_start(qwen3_5_text, overrides, words):
    with pytest.raises(UserError, match=words) as refusal:
        check_model(config_of(qwen3_5_text, *overrides.split()), "train")
    assert "\n" not in str(refusal.value)


def test_diff_names_its_own_flag(qwen3_5_text, capsys):
    with pytest.raises(SystemExit):
        diff.main([str(qwen3_5_text), "--prompt", "1+1="])
    assert "--precision fp32: vLLM runs" in capsys.readouterr().err


def test_sft_needs_no_engine_and_runs_in_fp32(qwen3_5_text):
    check_model(config_of(qwen3_5_text, "model.precision=fp32"), "sft")


def test_bf16_on_a_gpu_needs_the_kernels_and_fp32_never_takes_them(qwen3_5_text, monkeypatch):
    builder = builder_of(architecture(read_hf_config(qwen3_5_text)))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    builder.check(LearnerConfig(), torch.float32)
    with pytest.raises(UserError, match="needs flash-linear-attention's kernels on a GPU"):
        builder.check(LearnerConfig(), torch.bfloat16)
    on_gpu = [SimpleNamespace(is_cuda=True, dtype=dtype) for dtype in (torch.bfloat16, torch.float32)]
    chosen = [megatron_patches._kernel_or_torch(lambda _: "kernel", lambda _: "torch", x) for x in on_gpu]
    assert chosen == ["kernel", "torch"]


def test_transformers_finds_no_gpu_kernels_while_it_is_loaded_for_the_cpu():
    with _hidden("json"), pytest.raises(ImportError):
        __import__("json")
    assert sys.modules["json"] is json
