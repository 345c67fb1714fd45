"""What megarl's commands refuse, warn of or do otherwise before they start, where there are GPUs."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import emulated_gpu
import pytest

pytestmark = [pytest.mark.processes, pytest.mark.full]
BASE = "model.precision=bf16 rollout.engines=2"
FP8 = "recipe.mismatch=token_tis rollout.enforce_eager=true rollout.quantization=fp8_per_"
RANK = "RANK=0 MASTER_ADDR=127.0.0.1 MASTER_PORT=29500 WORLD_SIZE=4 learner.world_size=4"
CASES = [  # on a node of two GPUs: family, settings, what is said
    ("qwen2", "", "^$"),
    ("qwen2", RANK, "^$"),
    ("qwen2", f"{RANK} LOCAL_WORLD_SIZE=4", "refused: .*4 ranks .* 2 GPUs"),
    ("qwen2", f"{RANK} rollout.placement=disaggregated", "refused: .*LOCAL_WORLD_SIZE is not set"),
    ("qwen2", "rollout.placement=disaggregated learner.world_size=2", "refused: .*2 ranks leave 0 of this node's 2"),
    ("qwen2", f"{FP8}block", "refused: .* 96 inputs, and vLLM without torch.compile needs a multiple of 128"),
    ("qwen2", f"{FP8}block rollout.vllm.quantization_config.ignore=[re:.*down_proj]", "^$"),
    ("qwen2", "learner.micro_batch_tokens=100000000 schedule.prompts_per_step=4000", "an update may take"),
    ("qwen2", "rollout.gpu_memory_utilization=0.96", "engines may fail to wake"),
    ("qwen2", "learner.attention_backend=flash", "refused: .*needs flash-attn"),
    ("qwen2", "NVTE_FUSED_ATTN=0", "refused: NVTE_FUSED_ATTN=0 contradicts"),
    ("qwen2", "SM=8.6 learner.optimizer_cpu_offload=true", "^$"),
    ("qwen2", "SM=8.9 model.precision=fp8", "refused: .*Hopper or newer"),
    ("qwen2", f"SM=8.6 {FP8}channel", "refused: .*needs FP8 tensor cores"),
    ("qwen2", f"SM=8.9 {FP8}channel", "^$"),
    ("qwen2", "SM=7.5", "refused: .*needs an Ampere or newer GPU; use model.precision=fp32"),
    ("qwen2", "SM=7.5 model.precision=fp32", "untested"),
    ("qwen2", "SM=12.0", "^$"),
    ("qwen2", "SM=12.0 TE=2.17.1", "without Transformer Engine's .*wrong gradients"),
    ("qwen2", "SM=12.0 TE=2.17.1 model.precision=fp8", "refused: .*wrong gradients.*use bf16"),
    ("qwen2", "SM=13.0", "untested on .*capability 13.0.*relies on its checks"),
    ("gpt_oss", "model.precision=fp8", "refused: .*needs Transformer Engine's layers"),
    ("deepseek_v3", "learner.packing=false", "refused: .*not supported with MLA"),
    ("deepseek_v3", "model.precision=fp32", "refused: .*MLA kernels for GPUs"),
    ("qwen3_5_text", "rollout.max_sequences=10000000", "refused: .*a block of recurrent state"),
    ("qwen3_5_text", "rollout.max_sequences=20000 rollout.gpu_memory_utilization=0.04", "engines may fail to start"),
]


@pytest.fixture(scope="module")
def said(emulated, tiny_model):
    settings = [f"{BASE} model.path={tiny_model(family)} {more}" for family, more, _ in CASES]
    command = [sys.executable, "-m", "emulated_gpu", Path(__file__).with_name("preflight_lines.py"), *settings]
    done = subprocess.run(command, env=emulated | {"EMULATED_GPUS": "2"}, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr[-3000:]
    return dict(zip(CASES, json.loads(done.stdout), strict=True))


@pytest.mark.parametrize("case", CASES, ids=lambda case: " ".join(case[:2]))
def test_preflight_says_what_will_not_work_on_these_gpus(said, case):
    assert re.search(case[2], said[case]), said[case]


def test_convert_leaves_the_gpus_alone(emulated, qwen2, tmp_path):
    """A model may be larger than one of them."""
    (node := tmp_path / "node").mkdir()
    command = [sys.executable, "-m", "megarl", "convert", "to-megatron", qwen2, tmp_path / "out"]
    done = subprocess.run(command, env=os.environ | emulated_gpu.node(1, node), capture_output=True, text=True)
    assert done.returncode == 0 and any((tmp_path / "out").rglob("*.distcp")), done.stdout + done.stderr
    assert not any(node.iterdir()), "a process has chosen a GPU"
