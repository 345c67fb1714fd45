"""Whole runs on emulated GPUs with the gradient check: it changes no bit, and its failure ends the job for good."""

import json

import emulated_gpu
import pytest
from whole_runs import megarl

pytestmark = [pytest.mark.processes, pytest.mark.full]
SFT = """model.precision=bf16 data.train=rows.jsonl data.eval=null run.checkpoint_every=1 schedule.prompts_per_step=4
    learner.tensor_model_parallel_size=1 learner.world_size=2"""
WRONG_BACKWARD = """
import os
if not os.environ.get("MEGARL_PROCESS"):
    from emulated_gpu.te import gemm
    right = gemm._gemm
    def with_doubled_weight_gradient(a, transa, b, transb, out, *rest):
        right(a, transa, b, transb, out, *rest)
        if transb:
            out.mul_(2)
    gemm._gemm = with_doubled_weight_gradient
"""
ROOM_FOR_16_TOKENS = """
import os
if "RANK" in os.environ and not os.environ.get("MEGARL_PROCESS"):
    from megarl.learner.checks import memory_trial
    from megarl.loop import offline_sizes
    offline_sizes.SMALLEST_MICRO_BATCH = 16
    def largest_with_room(learner, bytes_per_token, fewest, most):
        return most if learner.recompute_above == 0 else fewest
    memory_trial._largest_with_room = largest_with_room
    from megarl.learner import learner
    def recomputing(config, original=learner.recomputing):
        with open(f"recomputed by {os.environ['RANK']}", "a") as passes:
            passes.write(".")
        return original(config)
    learner.recomputing = recomputing
"""


@pytest.fixture
def sft(emulated, tmp_path):
    rows = [{"question": f"{n}+1=", "answer": str(n + 1)} for n in range(16)]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (tmp_path / "node").mkdir()

    def run(name, *arguments, **variables):
        variables |= emulated_gpu.node(2, tmp_path / "node")
        return megarl("sft", "quickstart", name, *SFT.split(), *arguments, folder=tmp_path, variables=variables)

    return run


@pytest.mark.parametrize(
    "settings",
    [
        "learner.overlap_grad_reduce=true learner.overlap_param_gather=true learner.lora.rank=4",
        "model.precision=fp8 learner.precision_aware_optimizer=true",
    ],
)
def test_a_checked_and_resumed_run_ends_with_the_bits_of_an_unchecked_one(sft, tmp_path, settings):
    starts = [("unchecked", "run.steps=3", "learner.gradient_check=false")]
    starts += [("checked", "run.steps=1"), ("checked", "run.steps=3", "--resume")]
    for name, *arguments in starts:
        done = sft(name, *settings.split(), *arguments)
        assert done.returncode == 0, done.stdout + done.stderr
        assert done.stdout.count("gradient check: ") == (name == "checked")
    exports = [(tmp_path / name / "hf/model.safetensors").read_bytes() for name in ("checked", "unchecked")]
    assert exports[0] == exports[1]
    hashes = [
        sorted(file.read_bytes() for file in tmp_path.glob(f"{name}/checkpoints/*3/**/*.distcp"))
        for name in ("checked", "unchecked")
    ]
    assert hashes[0] and hashes[0] == hashes[1]


def test_dpo_tries_its_micro_batch_checks_its_gradient_and_resumes_to_the_same_bits(emulated, tmp_path):
    rows = [{"prompt": f"{n}+1=", "chosen": str(n + 1), "rejected": f"{n}~"} for n in range(64)]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (tmp_path / "node").mkdir()
    settings = [*SFT.split(), "schedule.prompts_per_step=32", "schedule.minibatch_prompts=null"]
    settings += ["learner.micro_batch_tokens=null", "data.max_sequence_tokens=40"]  # a step has up to 2,560 tokens
    settings += ["learner.overlap_grad_reduce=true", "learner.overlap_param_gather=true", "optim.lr_schedule=constant"]
    variables = emulated_gpu.node(2, tmp_path / "node")
    for name, *arguments in [("whole", "run.steps=2"), ("cut", "run.steps=1"), ("cut", "run.steps=2", "--resume")]:
        done = megarl("dpo", "quickstart", name, *settings, *arguments, folder=tmp_path, variables=variables)
        assert done.returncode == 0, done.stdout + done.stderr
        assert "micro_batch_tokens=2560" in done.stdout and "gradient check: " in done.stdout
    assert "scored 32 pairs" in done.stdout, "those of the added step, before the checkpoint is loaded"
    exports = [(tmp_path / name / "hf/model.safetensors").read_bytes() for name in ("whole", "cut")]
    assert exports[0] == exports[1]


def test_a_row_that_is_longer_than_the_gpus_micro_batch_trains_as_with_full_recomputation(sft, tmp_path):
    rows = [{"question": f"{n}+1=", "answer": str(n + 1) * (1 if n else 30)} for n in range(8)]  # one rank gets it
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (tmp_path / "hook.py").write_text(ROOM_FOR_16_TOKENS)
    settings = ["run.steps=2", "learner.micro_batch_tokens=null", "data.max_sequence_tokens=40"]
    settings += ["rollout.max_response_tokens=32", "learner.gradient_check=false"]
    for recompute in ("none", "full"):
        done = sft(recompute, *settings, f"learner.recompute={recompute}", MEGARL_TEST_HOOK=str(tmp_path / "hook.py"))
        assert done.returncode == 0, done.stdout + done.stderr
        assert "micro_batch_tokens=16" in done.stdout
        assert ("a longer row recomputes" in done.stdout) == (recompute == "none")
    exports = [(tmp_path / name / "hf/model.safetensors").read_bytes() for name in ("none", "full")]
    assert exports[0] == exports[1]
    trial = 6 * "."  # of 16, 32 and 40 tokens, with and without a shared prompt
    assert [file.read_text() for file in tmp_path.glob("recomputed by ?")] == 2 * [f"{trial}."], "one of two updates"


def test_a_wrong_gradient_ends_the_job_without_a_restart_or_a_checkpoint(sft, tmp_path):
    (tmp_path / "hook.py").write_text(WRONG_BACKWARD)
    done = sft("run", "run.steps=3", MEGARL_TEST_HOOK=str(tmp_path / "hook.py"), MAX_RESTARTS="3")
    assert done.returncode == 1 and "the gradient check failed on" in done.stderr, done.stdout + done.stderr
    assert "Traceback" not in done.stderr and not any(tmp_path.glob("run/checkpoints/step_*"))
    assert (tmp_path / "run/logs/megarl.log").read_text().count("begins after step") == 1
