"""Every family through the whole loop: what vLLM serves after an update is what the learner holds."""

import subprocess
import sys

import pytest
from small_runs import metrics_of, write_config
from tiny_models import make_served_model, served_in
from transformers import AutoModelForCausalLM

TWO_RANKS = {
    "qwen3_moe": {"expert_model_parallel_size": 2},
    "qwen3": {"tensor_model_parallel_size": 2, "lora": {"rank": 4}},
    "mistral": {"pipeline_model_parallel_size": 2},
    "glm4_moe": {"pipeline_model_parallel_size": 2},
    "gpt_oss": {"expert_model_parallel_size": 2},
    "gemma3_text": {"pipeline_model_parallel_size": 2},
    "deepseek_v3": {"tensor_model_parallel_size": 2},
    "moonlight": {"expert_model_parallel_size": 2},
    "qwen3_5": {"tensor_model_parallel_size": 2},
    "qwen3_5_moe_text": {"expert_model_parallel_size": 2},
    "gemma3": {"tensor_model_parallel_size": 2},
}
RESUMED = ("deepseek_v3", "qwen3_5")  # after their second step


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.parametrize("family", TWO_RANKS)
def test_engine_and_learner_agree_after_updates(family, without_torchvision, tmp_path):
    config = write_config(
        tmp_path,
        make_served_model(tmp_path / family, family),
        steps=3,
        run={"steps": 3, "dir": str(tmp_path / "run")},
        recipe="reinforce",
        learner={"world_size": 2} | TWO_RANKS[family],
        rollout={"engines": 1, "max_response_tokens": 24, "tensor_parallel_size": 2 if family == "qwen3" else 1},
    )
    command = [sys.executable, "-m", "megarl.cli", "train", str(config), f"model.precision={served_in(family)}"]
    for overrides in [["run.steps=2"], ["--resume"]] if family in RESUMED else [[]]:
        done = subprocess.run(command + overrides, capture_output=True, text=True, timeout=600)
        assert done.returncode == 0, done.stdout + done.stderr
    assert ("resum" in done.stdout.lower()) == (family in RESUMED), done.stdout
    steps = metrics_of(tmp_path / "run")[1:]
    assert len(steps) == 3 and all(step["optim/grad_norm"] > 0 for step in steps)
    assert max(step["mismatch/mean"] for step in steps) < {"fp32": 1e-5, "bf16": 0.05}[served_in(family)]
    assert (tmp_path / "run/adapter").exists() == (family == "qwen3")
    if family == "gemma3":  # with its vision tower
        _, report = AutoModelForCausalLM.from_pretrained(tmp_path / "run/hf", output_loading_info=True)
        assert not any(report.values()), report
