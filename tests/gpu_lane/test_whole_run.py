"""megarl train with the learner on the emulated GPU and a real vLLM engine on the CPU: steps, resume and export."""

import subprocess
import sys
from pathlib import Path

import pytest
import torch
from small_runs import rows_of

from megarl.config.shipped import BUILT_IN_MODEL
from megarl.learner.agreement import LIMITS

pytestmark = [pytest.mark.processes, pytest.mark.full]
SETTINGS = """quickstart model.precision=bf16 data.eval=null recipe=grpo schedule.prompts_per_step=16
    schedule.minibatch_prompts=8 learner.tensor_model_parallel_size=1 learner.offload=all
    learner.overlap_grad_reduce=true learner.overlap_param_gather=true"""


def test_a_run_learns_agrees_with_its_engine_resumes_and_exports(emulated, tmp_path):
    from transformers import AutoModelForCausalLM

    program = [sys.executable, "-m", "emulated_gpu", "--ranks", "2", Path(__file__).with_name("with_cpu_engines.py")]
    for more in (["run.steps=2"], ["run.steps=3", "--resume"]):
        command = [*program, "train", *SETTINGS.split(), f"run.dir={tmp_path}", *more]
        done = subprocess.run(command, env=emulated, capture_output=True, text=True, timeout=1200)
        assert done.returncode == 0, done.stdout + done.stderr
        assert "2 ranks on cuda" in done.stdout
    rows = rows_of(tmp_path / "metrics.jsonl")
    assert [row["step"] for row in rows] == [1, 2, 3]
    assert all(row["optim/grad_norm"] > 0 and 0 < row["mismatch/mean"] < LIMITS["bf16"] for row in rows)
    assert not any("mfu" in name for row in rows for name in row), "an emulated run must report no GPU's utilisation"
    before, after = (AutoModelForCausalLM.from_pretrained(of).state_dict() for of in (BUILT_IN_MODEL, tmp_path / "hf"))
    moved = [float((after[name].float() - before[name].bfloat16().float()).abs().max()) for name in before]
    assert 0 < max(moved) < 0.02 and all(torch.isfinite(tensor).all() for tensor in after.values())
