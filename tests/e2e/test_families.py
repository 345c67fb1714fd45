"""Every family through the commands: train, resume, evaluate the checkpoint and convert it. What vLLM serves after an
update is what the learner holds."""

import subprocess
import sys

import pytest
import torch
from model_families import FAMILIES, TWO_RANKS, families_with
from small_runs import assert_same_folders, metrics_of, rows_of, write_config
from tiny_models import make_model
from transformers import AutoModelForCausalLM

from megarl.config.checkpoint_format import GATHERED, PER_RANK
from megarl.learner.conversion.convert import convert

pytestmark = [pytest.mark.processes, pytest.mark.full]
WITH_ADAPTERS = "qwen3"  # and a tensor-parallel engine


def megarl(*arguments):
    command = [sys.executable, "-m", "megarl.cli", *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


@torch.no_grad()
def error_in_bf16(model):
    """The mean error of transformers' log-probs. Two such computations differ by up to sqrt(2) times as much."""
    tokens = torch.randint(2, 32, (32, 32), generator=torch.Generator().manual_seed(0))
    exact, rounded = (
        AutoModelForCausalLM.from_pretrained(model, dtype=dtype)(tokens).logits.float().log_softmax(-1)
        for dtype in (torch.float32, torch.bfloat16)
    )
    return float((exact.exp() * (rounded - exact).abs()).sum(-1).mean())


@pytest.mark.parametrize("name", families_with(needs_gpu=False))
def test_engine_and_learner_agree_after_updates_and_the_checkpoint_serves(name, mesh, without_torchvision, tmp_path):
    """Layout, tying and checkpoint format take turns."""
    family, turn, lora = FAMILIES[name], [*FAMILIES].index(name), name == WITH_ADAPTERS
    layout = "TP" if lora else family.parallelism[turn % len(family.parallelism)]
    model = make_model(tmp_path / name, name, tie_word_embeddings=family.may_tie and turn // 2 % 2 == 0)
    config = write_config(
        tmp_path,
        model,
        steps=3,
        run={"steps": 3, "checkpoint_format": (PER_RANK, GATHERED)[turn // 4 % 2]},
        recipe="reinforce",
        learner=TWO_RANKS[layout] | ({"lora": {"rank": 4}} if lora else {}),
        rollout={"engines": 1, "max_response_tokens": 24, "tensor_parallel_size": 2 if lora else 1},
    )
    run, evaluation, given = tmp_path / "run", tmp_path / "evaluation", [config, f"model.precision={family.served_in}"]
    flips_routes = family.experts and family.served_in == "bf16"  # a random model's, more than a trained one's
    assert "resuming" not in megarl("train", *given, f"run.dir={run}", "run.steps=2")
    assert "resuming" in megarl("train", *given, f"run.dir={run}", "--resume")
    steps = metrics_of(run)[1:]
    assert len(steps) == 3 and all(step["optim/grad_norm"] > 0 for step in steps)
    mismatch = [step["mismatch/mean"] for step in steps]
    if flips_routes:
        assert sum(mismatch) / len(steps) < 1.5 * error_in_bf16(model)
    else:
        assert max(mismatch) < {"fp32": 1e-5, "bf16": 0.05}[family.served_in]
    assert (run / "adapter").exists() == lora
    if name == "gemma3":  # with its vision tower
        _, report = AutoModelForCausalLM.from_pretrained(run / "hf", output_loading_info=True)
        assert not any(report.values()), report
    assert "converting" in megarl("eval", *given, f"run.dir={evaluation}", f"model.path={run}")
    assert len({row["prompt_id"] for row in rows_of(evaluation / "problems.jsonl")}) == 8
    convert("to-hf", run, tmp_path / "out", None, mesh)
    assert_same_folders(tmp_path / "out", run / "hf")
