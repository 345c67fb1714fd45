"""The published methods of examples/own_algorithm, from the wheel: each against the oracle, and across a resume."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import built_wheel
import pytest
from oracle import replay
from small_runs import metrics_of, rows_of
from whole_runs import megarl, train

from megarl.commands.prove_resume import compare
from megarl.run.resume import recorded_config

pytestmark = [pytest.mark.full, pytest.mark.processes]
EXAMPLES = Path(__file__).parents[2] / "examples/own_algorithm"
CONFIG = """
run: {steps: 4, checkpoint_every: 2}
model: {path: built-in, precision: fp32}
data: {train: arithmetic, train_limit: 12, eval: arithmetic, eval_limit: 8, max_prompt_tokens: 48}
recipe: grpo
schedule: {prompts_per_step: 12, samples_per_prompt: 3, minibatch_prompts: 6}
optim: {lr: 1.0e-4, eps: 1.0e-4}
learner: {world_size: 2}
rollout: {max_response_tokens: 24}
"""
METHODS = {  # file -> its settings, and a metric that shows that it has acted
    "hints": ("recipe.group_hook=hints:hint recipe.arguments.under_original=true", "added/samples"),
    "luffy": ("recipe=dr_grpo recipe.group_hook=luffy:reference recipe.token_objective=luffy:shaped", "added/correct"),
    "replay": ("recipe.group_hook=replay:replay run.callbacks=[replay:remember]", "added/correct"),
    "entropy_control": (
        "recipe.token_objective=entropy_control:objective run.callbacks=[entropy_control:control] "
        "run.callback_arguments.target=5 run.callback_arguments.delta=0.1",
        "custom/objective/bonus",
    ),
    "rlsd": (
        "recipe.advantage=rlsd:advantage recipe.teacher_prompt=rlsd:with_answer run.track_kl=true "
        "recipe.max_teacher_prompt_tokens=60 schedule.reference_every=2",
        "teacher/prompted",
    ),
    "confidence": ("recipe.advantage=confidence:confidence", "optim/grad_norm"),
}


@pytest.fixture(scope="module")
def from_wheel(tmp_path_factory):
    installed = built_wheel.install(tmp_path_factory.mktemp("wheel"))
    return {"PYTHONPATH": os.pathsep.join([str(installed), *filter(None, [os.environ.get("PYTHONPATH")])])}


@pytest.mark.parametrize("method", METHODS)
def test_a_method_has_the_oracles_gradient_under_dp_and_tp_and_resumes(method, from_wheel, tmp_path, monkeypatch):
    assert len(Path(shutil.copy(EXAMPLES / f"{method}.py", tmp_path)).read_text().splitlines()) <= 25
    (tmp_path / "run.yaml").write_text(CONFIG)
    monkeypatch.chdir(tmp_path)
    settings, metric = METHODS[method][0].split(), METHODS[method][1]
    for run, size in (("dp", 1), ("tp", 2)):
        done = train("run.yaml", run, *settings, f"learner.tensor_model_parallel_size={size}", variables=from_wheel)
        assert "warning" not in done.stdout + done.stderr and "alarm" not in done.stdout + done.stderr
        report = replay(run)
        assert (report.differences, report.unchecked) == ([], []) and report.compared["optim/grad_norm"] > 0
        assert any(row.get(metric) for row in metrics_of(Path(run))[3:]), "it has no effect after the checkpoint"

    for row in metrics_of(Path("dp"))[1:]:
        statuses = [sample["status"] for sample in rows_of(Path(f"dp/samples/step_{row['step']:06d}.jsonl"))]
        assert len(statuses) == 36 and row["reward/pass_rate"] == pytest.approx(statuses.count("correct") / 36)

    assert megarl(
        "train", "run.yaml", "killed", *settings, variables=from_wheel, failpoint="rank 1 update 4"
    ).returncode
    recorded = f"{metrics_of(Path('dp'))[3]['optim/grad_norm_max']:.6g}"
    assert replay_command("killed", 3, from_wheel).count(recorded) >= 2
    train("run.yaml", "killed", *settings, "--resume", variables=from_wheel)
    differences = compare(recorded_config(Path("dp")), Path("dp"), Path("killed"))
    assert differences == dict.fromkeys(("prompts", "samples", "metrics", "weights and optimizer"))


def replay_command(run, step, variables):
    command = [sys.executable, "-P", "-m", "megarl", "replay", run, "--step", str(step)]
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
