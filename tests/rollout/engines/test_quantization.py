"""FP8 rollout: routers stay in bf16, and what vLLM would get wrong or fail on is refused before the start."""

import json
from contextlib import nullcontext
from fnmatch import fnmatch

import pytest
from model_families import families_with
from published_models import MODELS

from megarl.config import load_config
from megarl.config.quantization import ROUTERS, _linear_shards, check_shapes
from megarl.loop.preflight.model import check_model
from megarl.models.family import architecture, read_hf_config
from megarl.models.weights import weight_table
from megarl.resharding.layouts import engine_shards
from megarl.rollout.engines.options import engine_options
from megarl.types import UserError

EAGER = "enforce_eager=true"


def config_of(model, scheme, *rollout):
    settings = ["model.precision=bf16", "recipe=grpo", "recipe.mismatch=token_tis", f"model.path={model}"]
    return load_config("quickstart", [*settings, *(f"rollout.{one}" for one in (f"quantization={scheme}", *rollout))])


@pytest.mark.parametrize("family", families_with(experts=True, wraps=False))
def test_only_the_routers_and_the_familys_own_layers_stay_out_of_fp8(family, request):
    model = request.getfixturevalue(family)
    ignored = engine_options(config_of(model, "fp8_per_channel"), on_gpu=True)["quantization_config"]["ignore"]
    rows = weight_table(arch := architecture(read_hf_config(model)))
    layers = {name.rpartition(".")[0] for row in rows for name in row.hf if not arch.stays_unquantized(name)}
    routers = {row.hf[0].rpartition(".")[0] for row in rows if ".router." in row.megatron}
    assert routers and {layer for layer in layers if any(fnmatch(layer, pattern) for pattern in ignored)} == routers


def test_the_users_own_quantization_config_is_kept(qwen3_moe):
    config = config_of(qwen3_moe, "fp8_per_block", "vllm.quantization_config={ignore: [x], linear: fp8_per_tensor}")
    refined = engine_options(config, on_gpu=True)["quantization_config"]
    assert refined == {"ignore": ["x", *ROUTERS], "linear": "fp8_per_tensor"}
    assert config.rollout.vllm["quantization_config"]["ignore"] == ["x"]


def test_gpt_oss_is_refused_with_scales_per_block(gpt_oss):
    for settings in (["fp8_per_block"], ["fp8_per_channel", "vllm.quantization_config.moe=fp8_per_block"]):
        with pytest.raises(UserError, match="vLLM would partly zero .*use rollout.quantization=fp8_per_channel"):
            check_model(config_of(gpt_oss, *settings), "eval")
    check_model(config_of(gpt_oss, "fp8_per_channel"), "eval")


@pytest.mark.parametrize("size", [1, 2, 4])
@pytest.mark.parametrize("family", families_with(wraps=False))
def test_the_checked_shapes_are_those_of_a_workers_shards(family, size, request):
    arch = architecture(read_hf_config(request.getfixturevalue(family)))
    shards = engine_shards(arch, size)[0]
    left = {name for name, box in shards.items() if ".layers." in name and "*" not in name and box.shape[2] > 1}
    left = {name for name in left if not arch.stays_unquantized(name.partition("#")[0]) and "conv1d" not in name}
    for names, outputs, inputs in _linear_shards(arch, size):
        tensors = [section for section in shards if section.partition(".weight")[0] in names]
        assert outputs == sum(shards[name].shape[1] for name in tensors) and inputs == shards[tensors[0]].shape[2]
        left -= set(tensors)
    assert not left


@pytest.mark.parametrize(
    ("name", "scheme", "size", "rollout", "words"),
    [
        ("qwen2_5_math_7b", "block", 4, [EAGER], None),  # 18944 / 4 = 37 * 128
        ("moonlight_16b_a3b", "block", 2, [EAGER], None),
        ("moonlight_16b_a3b", "block", 4, [EAGER], "shared_experts.down_proj has 704 inputs, .* without torch.compile"),
        ("moonlight_16b_a3b", "block", 4, ["vllm.compilation_config.mode=0"], "704 inputs"),
        ("moonlight_16b_a3b", "block", 4, [], None),
        ("moonlight_16b_a3b", "channel", 4, [EAGER], None),
        ("moonlight_16b_a3b", "block", 4, [EAGER, "vllm.quantization_config.ignore=['*.shared_experts.*']"], None),
        ("moonlight_16b_a3b", "block", 4, [EAGER, "vllm.quantization_config.ignore=['re:.*down_proj']"], None),
        ("qwen3_235b_a22b", "block", 16, [EAGER], None),  # experts of 96 are padded
    ],
)
def test_published_shapes_against_the_size_of_a_block(name, scheme, size, rollout, words, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(MODELS[name][1]))
    config = config_of(tmp_path, f"fp8_per_{scheme}", f"tensor_parallel_size={size}", *rollout)
    with pytest.raises(UserError, match=words) if words else nullcontext():
        check_shapes(config.rollout, architecture(read_hf_config(tmp_path)))


@pytest.mark.parametrize("scheme", ["fp8_per_block", "fp8_per_channel"])
def test_outputs_that_are_no_multiple_of_16_need_scales_per_tensor(scheme, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(MODELS["qwen3_4b"][1] | {"intermediate_size": 9732}))
    arch = architecture(read_hf_config(tmp_path))
    with pytest.raises(
        UserError, match="gate_up_proj has 19464 outputs, .* 16; use rollout.quantization=fp8_per_tensor"
    ):
        check_shapes(config_of(tmp_path, scheme).rollout, arch)
    check_shapes(config_of(tmp_path, "fp8_per_tensor").rollout, arch)


def test_preflight_checks_the_shapes(qwen3_moe):
    with pytest.raises(UserError, match="o_proj has 64 inputs"):
        check_model(config_of(qwen3_moe, "fp8_per_block", "tensor_parallel_size=2", EAGER), "eval")
