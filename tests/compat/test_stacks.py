"""Runs move between the locked and the current stack. These tests belong to `make test-current`."""

import json
import os
import subprocess
import sys
from pathlib import Path

import emulated_gpu
import forks
import pytest
import torch
from generated.on_gpus import NO_DYNAMO, SMALL_GRAPHS
from safetensors.torch import load_file
from small_runs import metrics_of, rows_of, write_config
from test_old_folders import release  # noqa: F401
from whole_runs import train

from megarl.config.checkpoint_format import GATHERED, PER_RANK

LOCKED, CURRENT = Path(__file__).parents[2] / ".venv/bin/python", Path(sys.executable)
pytestmark = [pytest.mark.processes, pytest.mark.current]


def fine_tune(python, config, run, steps, *settings):
    command = [python, "-m", "megarl", "sft", config, f"run.dir={run}", f"run.steps={steps}", "--resume", *settings]
    variables = os.environ | ({forks.FOLDER: "0"} if python == LOCKED else {})
    done = subprocess.run([*map(str, command)], capture_output=True, text=True, env=variables)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-4000:]
    return done.stdout + done.stderr


@pytest.mark.parametrize(("family", "format"), [("qwen3_moe", GATHERED), ("qwen2", PER_RANK)])
def test_a_run_that_changes_its_stack_twice_ends_like_one_that_stays(tiny_model, tmp_path, family, format):
    rows = (json.dumps({"question": f"{i}+{i}=", "answer": str(2 * i)}) + "\n" for i in range(40))
    (tmp_path / "rows.jsonl").write_text("".join(rows))
    data = {"train": str(tmp_path / "rows.jsonl"), "max_prompt_tokens": 16}
    config = write_config(tmp_path, tiny_model(family), 6, data=data)
    settings = [f"run.checkpoint_format={format}", "run.export=true", "learner.world_size=1", "optim.eps=1e-4"]
    fine_tune(CURRENT, config, tmp_path / "stays", 6, *settings)
    fine_tune(CURRENT, config, tmp_path / "moves", 2, *settings)
    for python, steps in ((LOCKED, 4), (CURRENT, 6)):
        assert f"step_{steps - 2:06d}" in fine_tune(python, config, tmp_path / "moves", steps, *settings)
    stays, moves = (load_file(tmp_path / run / "hf/model.safetensors") for run in ("stays", "moves"))
    start = load_file(tiny_model(family) / "model.safetensors")
    change = max(float((stays[name] - start[name]).abs().max()) for name in stays)
    torch.testing.assert_close(moves, stays, rtol=0, atol=change / 1000)  # lost moments would change most of a step
    assert len(metrics_of(tmp_path / "moves")) == 6


def sample_the_next_step_on_the_locked_stack():
    """An upgrade sets the journal aside, and only the CPU's engine draws the same responses again."""
    command = [LOCKED, "-m", "megarl", "train", "run.yaml", "--resume", "run.steps=4", "learner.world_size=1"]
    variables = os.environ | {forks.FOLDER: "0", "MEGARL_FAILPOINT": "rank 0 update 1"}
    done = subprocess.run(command, capture_output=True, text=True, env=variables)
    assert done.returncode and any(Path("run/rollouts").glob("step_000004*")), done.stdout[-2000:] + done.stderr[-4000:]


def test_a_killed_run_of_an_earlier_release_resumes_on_an_emulated_gpu(release, tmp_path):  # noqa: F811
    """The step after the checkpoint is repeated, except for the first release, whose rewards saw other text."""
    before = rows_of(Path("run/metrics.jsonl"))
    if release != "a33da4c":
        sample_the_next_step_on_the_locked_stack()
    Path("node").mkdir()
    settings = f"--resume run.steps=4 learner.world_size=1 rollout.max_sequences=8 {SMALL_GRAPHS} {NO_DYNAMO}".split()
    done = train("run.yaml", "run", *settings, variables=emulated_gpu.node(1, tmp_path / "node"), seconds=900)
    after = rows_of(Path("run/metrics.jsonl"))
    assert "step_000003" in done.stdout + done.stderr and after[:4] == before[:4] and after[-1]["step"] == 4
    assert after[4]["mismatch/mean"] < 1e-3
    if release != "a33da4c":
        for name in ("reward/pass_rate", "optim/loss", "optim/grad_norm", "policy/entropy"):
            assert after[4][name] == pytest.approx(before[4][name], rel=1e-3), name
