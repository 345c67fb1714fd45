"""vLLM takes its fast paths for every shipped GPU config at full size, unless megarl refuses the config."""

import itertools
import json
import os
import subprocess
import sys
from pathlib import Path

import emulated_gpu
import pytest
import yaml
from published_drafters import DRAFTERS, drafter_folder
from published_models import MODELS, WITH_IMAGES, published_files
from vision_models import TORCHVISION

from megarl.config.shipped import CONFIGS

SHIPPED = {name: yaml.safe_load(file.read_text()) for name, file in CONFIGS.items()}
ON_GPUS = [name for name, keys in SHIPPED.items() if keys["model"].get("precision") != "fp32"]
TRAINED = [name for name in ON_GPUS if name in MODELS | WITH_IMAGES]
CORRECTED = "recipe=dapo recipe.mismatch=token_tis"
SETTINGS = {
    "plain": "",
    "drafts": "rollout.speculative_tokens=4",
    "blocks": f"rollout.quantization=fp8_per_block {CORRECTED}",
    "channels": f"rollout.quantization=fp8_per_channel {CORRECTED}",
    "fp8_cache": f"rollout.kv_cache_dtype=fp8 {CORRECTED}",
    "lora": "learner.lora.rank=32",
    "dcp": "rollout.decode_context_parallel_size=2 rollout.engines=1",
}
VARIANTS = [
    "plain",
    "drafts",
    "blocks",
    "fp8_cache",
    "lora",
    "dcp",
    "drafts+blocks+lora",
    "drafts+fp8_cache",
    "drafts+dcp",
]
QWEN4 = "qwen4_35b_a3b"
CASES = [*itertools.product(TRAINED, VARIANTS), ("qwen3_4b", "channels"), ("moonlight_16b_a3b", "channels")]
REFUSED = {  # (config, setting) -> what megarl says
    **{
        (name, "dcp"): "sliding windows or linear attention"
        for name in ("gemma4_12b", "nemotron_3_nano", "qwen3_5_4b", QWEN4)
    },
    **{
        (name, "dcp"): "does not fit this model's heads"
        for name in ("llama_3_2_3b", "qwen2_5_math_7b", "qwen2_5_0_5b_gsm8k", "dapo_32b")
    },
}
REFUSED |= {("qwen3_5_4b_terminal", word): said for (name, word), said in REFUSED.items() if name == "qwen3_5_4b"}
REFUSED |= {(QWEN4, "drafts"): "isn't supported for Qwen4", (QWEN4, "fp8_cache"): "trained for an NVFP4 cache"}
WARNED = {(name, "lora"): "engines get it merged" for name in ("moonlight_16b_a3b", "deepseek_v3")}
WARNED |= {(name, "fp8_cache"): "auto stays off" for name in ("qwen3_235b_a22b", "deepseek_v3", "moonlight_16b_a3b")}
# The layers that stay in bf16, besides an MTP head's fc. Qwen's own FP8 checkpoints keep the same ones.
UNQUANTIZED = {
    "qwen3_5_4b": {"conv1d", "in_proj_ba"},
    "nemotron_3_nano": {"conv1d", "gate", "in_proj", "o_proj", "qkv_proj"},
}
FAST_ATTENTION = {"FLASH_ATTN", "FLASH_ATTN_MLA", "FLASHMLA", "GDN_ATTN", "MAMBA2_ATTN"}
FAST_ATTENTION |= {"PLE_SHORT_CONV_ATTN", "QWEN4_EXP_QSA_INDEXER", "QWEN4_EXP_QSA_TRITON"}
# How their classes' names begin, in lower case. The CuTe kernels for experts come with vLLM 0.36.
FP8_GEMMS = {"blocks": "flashinferfp8deepgemm", "channels": "cutlassfp8"}
FAST_KERNELS = ("flashattention 3", "flashattention 4", "tritonexperts", "flashinfercutedsl", *FP8_GEMMS.values())


# On other GPUs: (config, setting) -> the compute capabilities on which megarl refuses it, with the locked vLLM.
ELSEWHERE = {
    ("qwen2_5_0_5b_gsm8k", "plain"): (),
    ("qwen2_5_0_5b_gsm8k", "blocks"): ("8.0", "8.9"),
    ("qwen2_5_0_5b_gsm8k", "channels"): ("8.0",),
    ("qwen2_5_0_5b_gsm8k", "fp8_cache"): (),
    ("qwen3_4b", "blocks"): (),
    ("qwen3_30b_a3b", "plain"): (),
    ("moonlight_16b_a3b", "fp8_cache"): ("8.0",),
}


@pytest.fixture(scope="module")
def ask(emulated):
    """ask(case) -> the answer of engine_choices.py."""
    yield from asking(emulated)


@pytest.fixture(scope="module", params=["8.0", "8.9", "10.0", "12.0"])
def other_gpu(emulated, request):
    """(its compute capability, `ask` on it)"""
    for ask in asking(emulated | {"EMULATED_CAPABILITY": request.param}):
        yield request.param, ask


def asking(emulated):
    command = [sys.executable, Path(__file__).with_name("engine_choices.py")]
    variables = emulated | {"PYTHONPATH": os.pathsep.join([TORCHVISION, emulated["PYTHONPATH"]])}

    def answer(case):
        print(case, file=server.stdin, flush=True)
        line = server.stdout.readline()
        assert line, "engine_choices.py has ended"
        print(line)
        choices = json.loads(line)
        assert "error" not in choices, choices["error"]
        return choices

    with subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        yield answer


def with_shared_heads(name):
    """Return the settings with which two workers or more have each key-value head, as far as two nodes allow."""
    keys = published_files(name)["config.json"]
    heads = 1 if "kv_lora_rank" in keys else keys.get("text_config", keys)["num_key_value_heads"]
    size = max(min(2 * heads, 16), SHIPPED[name]["rollout"].get("tensor_parallel_size", 1))
    return f"rollout.tensor_parallel_size={size} rollout.nodes_per_engine={-(-size // 8)}"


def test_every_gpu_config_has_its_published_model():
    """Those that evaluate or compare recipes use the model of one that trains."""

    def model(name):
        return Path(SHIPPED[name]["model"]["path"]).name.lower()

    assert {*map(model, ON_GPUS)} == {*map(model, TRAINED)} and len(TRAINED) == len(MODELS | WITH_IMAGES)


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize(("name", "variant"), CASES)
def test_a_config_is_fast_at_every_batch_size_or_refused(ask, name, variant):
    if name == QWEN4 and emulated_gpu.HAS_CPU_WHEEL:
        pytest.skip("needs vLLM 0.36: make test-current")
    words = variant.split("+")
    choices = ask(" ".join([name, *map(SETTINGS.get, words), with_shared_heads(name) if "dcp" in words else ""]))
    refusals, warnings = ([table[name, word] for word in words if (name, word) in table] for table in (REFUSED, WARNED))
    if refusals:
        assert any(refusal in choices["refused"] for refusal in refusals), choices["refused"]
        return
    assert "refused" not in choices, choices["refused"]
    assert len(choices["warnings"]) == len(warnings) and all(
        map(str.__contains__, choices["warnings"], warnings, strict=True)
    )
    assert choices["without full graph"] == []
    assert choices["async scheduling"] and choices["prefix caching"] and not choices["rounds twice"]
    kernels = [kernel.lower() for kernel in choices["kernels"]]
    assert {*choices["attention"]} <= FAST_ATTENTION and all(kernel.startswith(FAST_KERNELS) for kernel in kernels)
    assert all(FP8_GEMMS[word] in " ".join(kernels) for word in words if word in FP8_GEMMS)
    if "blocks" in words and name in UNQUANTIZED:
        assert {*choices["bf16 layers"]} - {"fc"} == UNQUANTIZED[name] and "fc" not in choices["fp8 layers"]
    assert max(choices["drafts"]) == (4 if "drafts" in words else 0)
    assert choices["context parallel"] > 1 or "dcp" not in words


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize(
    "case",
    [
        "qwen3_4b rollout.max_sequences=1100",  # beyond vLLM's own graphs
        "qwen3_5_4b rollout.max_sequences=250 rollout.speculative_tokens=8",
        "nemotron_3_nano rollout.max_sequences=100 rollout.speculative_tokens=2",
    ],
)
def test_other_numbers_of_sequences_and_drafts_have_full_graphs_too(ask, case):
    assert ask(case)["without full graph"] == []


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize(
    ("name", "variant"),
    [*itertools.product(DRAFTERS, ["plain"]), ("deepseek-ai/dspark_qwen3_4b_block7", "blocks+fp8_cache+lora")],
)
def test_a_published_drafter_is_fast_at_every_batch_size(ask, name, variant, tmp_path):
    settings = [f"rollout.drafter={drafter_folder(tmp_path, name)}", *map(SETTINGS.get, variant.split("+"))]
    choices = ask(" ".join([DRAFTERS[name][0], *settings]))
    assert "refused" not in choices, choices["refused"]
    assert choices["without full graph"] == [] and {*choices["attention"]} <= FAST_ATTENTION
    assert choices["async scheduling"] and choices["prefix caching"] and choices["drafter GiB"] > 0
    assert max(choices["drafts"]) == (3 if "eagle3" in name else 7)


@pytest.mark.full
@pytest.mark.processes
def test_the_users_own_scales_for_deep_gemm_stay(ask):
    assert ask(f"qwen3_4b {SETTINGS['blocks']} VLLM_USE_DEEP_GEMM_E8M0=1")["rounds twice"]


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize(("name", "variant"), ELSEWHERE)
def test_on_other_gpus_an_engine_takes_a_sync_or_is_refused_with_a_setting_that_works(other_gpu, name, variant):
    capability, ask = other_gpu
    case = f"{name} {SETTINGS[variant]} SYNCED_LAYERS=2"
    choices = ask(case)
    if emulated_gpu.HAS_CPU_WHEEL:
        assert ("refused" in choices) == (capability in ELSEWHERE[name, variant]), choices
    if "refused" in choices:
        choices = ask(f"{case} {choices['refused'].rpartition('; use ')[2]}")
    assert choices["moved by a sync"] == []
