"""megarl rehearse on CPUs, through the command line."""

import os
import re
import signal
import socket
import subprocess
import sys

import pytest
from small_runs import rows_of

from megarl.commands.rehearsal.plan import PHASES

pytestmark = pytest.mark.processes
SMALL = """quickstart schedule.prompts_per_step=4 schedule.samples_per_prompt=4 data.eval_limit=2
    rollout.max_response_tokens=48 learner.world_size=1 learner.tensor_model_parallel_size=1"""


def rehearse(run, *arguments, failpoint=""):
    command = [sys.executable, "-m", "megarl.cli", "rehearse", *SMALL.split(), f"run.dir={run}", *arguments]
    variables = os.environ | {"MEGARL_FAILPOINT": failpoint}
    return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=600)


def test_it_measures_every_phase_and_leaves_the_run_folder_as_it_was(tmp_path):
    """The built-in model ends its responses by itself, and RAFT would learn from the correct ones alone."""
    (run := tmp_path / "run").mkdir()
    (run / "metrics.jsonl").write_text("of a run that train would refuse to overwrite")
    done = rehearse(run, "recipe=raft", "rollout.stop=['=']", "run.checkpoint_every=10", "run.wandb_project=x")
    assert done.returncode == 0, done.stdout + done.stderr
    assert sorted(tmp_path.rglob("*")) == [run, run / "metrics.jsonl"] and "wandb" not in done.stdout + done.stderr
    assert len(re.findall(r"step \d/2 .* kept 16  length 48 ", done.stdout)) == 2
    assert f"instead of {16 * (16 + 48 - 1):,}" in done.stdout, "the tokens of a pass, if prompts weren't shared"
    assert re.findall(r"^  ([a-z ]+?)(?: +[\d.,]+){3} *$", done.stdout, re.MULTILINE) == list(PHASES)
    assert re.search(r"^gradient check: \d groups of parameters pass", done.stdout, re.MULTILINE)
    assert "for 100 steps" in done.stdout and done.stdout.endswith("The rehearsal passed.\n")


@pytest.mark.full
@pytest.mark.parametrize(
    "settings",
    [
        "recipe=ppo critic.head_start_steps=5 schedule.max_staleness=1 recipe.old_policy=rollout learner.lora.rank=4",
        "recipe=iterative_dpo environment.name=calculator",
    ],
)
def test_other_kinds_of_run_update_their_policy_at_full_length(settings, tmp_path):
    done = rehearse(tmp_path / "run", *settings.split(), "--keep")
    assert done.returncode == 0, done.stdout + done.stderr
    steps = rows_of(tmp_path / "run.rehearsal/run/metrics.jsonl")[1:]
    assert [(row["response/length"], row["optim/grad_norm"] > 0) for row in steps] == [(48, True)] * 2


@pytest.mark.full
def test_teacher_prompts_are_rehearsed_at_their_limit(tmp_path):
    done = rehearse(tmp_path / "run", "recipe=sdpo", "recipe.max_teacher_prompt_tokens=70", "--keep")
    assert done.returncode == 0, done.stdout + done.stderr
    steps = rows_of(tmp_path / "run.rehearsal/run/metrics.jsonl")[1:]
    assert [(row["teacher/prompted"], row["teacher/prompt_tokens"]) for row in steps] == [(1, 70)] * 2
    assert all(row["optim/grad_norm"] > 0 for row in steps)


@pytest.mark.full
def test_recurrent_layers_are_also_rehearsed_on_a_tree(nemotron_h, tmp_path):
    """The prompts are too short for auto to share them."""
    settings = f"model.path={nemotron_h} data.max_prompt_tokens=8 rollout.engines=1 recipe=reinforce"
    done = rehearse(tmp_path / "run", *settings.split(), "run.accept=[dropped_prompts]", "--keep")
    assert done.returncode == 0, done.stdout + done.stderr
    computed = [row["tokens/pass"] for row in rows_of(tmp_path / "run.rehearsal/run/metrics.jsonl")[1:]]
    assert computed[0] == computed[2] == 16 * (8 + 48 - 1) > computed[1]


@pytest.mark.full
def test_episodes_use_up_their_budget_in_branches_whose_log_probs_are_true(tmp_path):
    settings = "environment.name=calculator environment.max_tokens=100 rollout.top_k=5 rollout.sampling_mask=true"
    done = rehearse(tmp_path / "run", *settings.split(), "--keep")
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"instead of {16 * 6 * (16 + 48 - 1):,}" in done.stdout, "a response and five branches, each a full context"
    steps = rows_of(tmp_path / "run.rehearsal/run/metrics.jsonl")[1:]
    assert [(row["response/length"], row["mismatch/mean"] < 1e-4) for row in steps] == [(100, True)] * 2


@pytest.mark.full
@pytest.mark.parametrize(
    ("failpoint", "words"),
    [
        ("rank 0 update 2", "rank 0 was killed by SIGKILL in phase update\n"),
        ("engine 0.1 generation 3", "in phase rollout, rollout engine 0: its process was killed by SIGKILL"),
    ],
)
def test_a_process_that_dies_fails_it_though_a_run_would_go_on(failpoint, words, tmp_path):
    done = rehearse(tmp_path / "runs/one", failpoint=failpoint)
    assert done.returncode == 1 and words in done.stderr and "--resume" not in done.stderr, done.stderr
    assert ("The end of" in done.stderr) == ("engine" in failpoint) and not any(tmp_path.iterdir())


@pytest.mark.full
def test_sigterm_ends_a_rank_of_another_launcher_without_a_save_and_removes_the_folder(tmp_path, monkeypatch):
    with socket.socket() as held:  # the kernel gives the port to nobody else, and rank 0 can listen on it
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        place = {"RANK": 0, "WORLD_SIZE": 1, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": held.getsockname()[1]}
        for name, value in place.items():
            monkeypatch.setenv(name, str(value))
        done = rehearse(tmp_path / "runs/one", failpoint="rank 0 update 2 term")
    assert done.returncode == -signal.SIGTERM and done.stdout.endswith("phase: update\n"), done.stdout + done.stderr
    assert not any(tmp_path.iterdir())
