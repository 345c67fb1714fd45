"""A checkpoint moves between the CPU's layers and AdamW, and Transformer Engine's on the emulated GPU."""

import subprocess
import sys
from functools import cache, partial
from pathlib import Path

import pytest
import torch
from dealing import learn
from device_change_ranks import load, save
from lane_cases import Case
from lane_gradients import make_learner, the_batch
from tiny_models import make_model

from megarl.config.checkpoint_format import GATHERED, PER_RANK
from megarl.learner.conversion.convert import convert

pytestmark = [pytest.mark.processes, pytest.mark.full]
CASES = ["qwen3_moe 2 ep=2 optimizer_cpu_offload=true", "qwen3_moe 2 overlap precision_aware_optimizer=true"]
CASES += ["qwen3_moe 2 pp=2", "gpt_oss 2 ep=2", "gemma3_text 2 pp=2"]


@pytest.fixture(scope="module")
def moved(emulated, mesh, tmp_path_factory):
    """model -> the folder of all checkpoints, and the CPU's learner after the two updates that the first one holds."""
    return cache(partial(move, emulated, mesh, tmp_path_factory))


def move(emulated, mesh, tmp_path_factory, model):
    folder = tmp_path_factory.mktemp("device_change")
    make_model(folder / model, model, num_hidden_layers=2, **{"head_dim": 64} if model == "gpt_oss" else {})
    learner = make_learner(Case(f"{model} 1").config(folder), mesh)
    for step in range(2):
        learn(learner, the_batch(learner), step)
    for format in (GATHERED, PER_RANK):
        save(learner, folder / "cpu" / format, format)
    program = Path(__file__).with_name("device_change_ranks.py")
    cases = [case for case in CASES if Case(case).model == model]
    command = [sys.executable, "-m", "emulated_gpu", "--ranks", "2", program, folder, *cases]
    done = subprocess.run(command, env=emulated, capture_output=True, text=True, timeout=1500)
    assert done.returncode == 0, done.stderr[-6000:]
    return folder, learner


def state_of(learner):
    return [*learner.policy.weights, *learner.policy.optimizer_state]


@pytest.mark.parametrize("format", [GATHERED, PER_RANK])
@pytest.mark.parametrize("case", CASES)
def test_weights_moments_and_step_come_back_from_the_gpu(moved, mesh, case, format):
    folder, original = moved(Case(case).model)
    learner = make_learner(Case(case).reference.config(folder), mesh)
    load(learner, folder / case / format)
    rtol = 2**-22 if "precision_aware" in case else 0  # its 16 low bits can't hold a tie that was rounded down
    for found, expected in zip(state_of(learner), state_of(original), strict=True):
        torch.testing.assert_close(found, expected, rtol=rtol, atol=0)
    load(learner, folder / case / f"updated {format}")
    assert {float(tensor) for tensor in learner.policy.optimizer_state if not tensor.dim()} == {3.0}


@pytest.mark.parametrize("format", [GATHERED, PER_RANK])
@pytest.mark.parametrize("case", CASES)
def test_a_checkpoint_from_the_gpu_converts_to_its_export_there(moved, mesh, tmp_path, case, format):
    written = moved(Case(case).model)[0] / case
    convert("to-hf", written / f"updated {format}", tmp_path / "out", None, mesh)
    assert (tmp_path / "out/model.safetensors").read_bytes() == (written / "hf/model.safetensors").read_bytes()
