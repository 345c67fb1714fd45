"""All functions of examples/own_algorithm in one run, which is interrupted, replayed, resumed and rehearsed."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from small_runs import metrics_of, rows_of

from megarl.commands.prove_resume import compare
from megarl.commands.replay.source import warn_of_edits
from megarl.run.resume import recorded_config

pytestmark = pytest.mark.processes
CONFIG = """
run:
  steps: 20
  checkpoint_every: 0
  keep_checkpoints: 5
  keep_best: null
  evaluate_every: 2
  callbacks: [mine:curriculum, mine:early_stopping, saving:third]
  callback_arguments: {pass_rate: 0.25, patience: 3, min_gain: 9}
model: {path: built-in, precision: fp32}
data: {train: arithmetic, train_limit: 20, eval: arithmetic, eval_limit: 4, max_prompt_tokens: 16}
recipe: {name: grpo, filter: mine:mixed, advantage: mine:gdpo, token_objective: mine:gspo}
reward: {name: math + mine:brief, correct_term: math}
schedule: {prompts_per_step: 10, samples_per_prompt: 4, minibatch_prompts: 5}
optim: {lr: 1.0e-5}
rollout: {max_response_tokens: 24}
"""


def megarl(folder, arguments, failpoint="", fails=False):
    command, variables = [sys.executable, "-m", "megarl.cli", *arguments.split()], {"MEGARL_FAILPOINT": failpoint}
    done = subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, timeout=600)
    assert bool(done.returncode) == bool(failpoint or fails), done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("own_algorithm")
    shutil.copy(Path(__file__).parents[2] / "examples/own_algorithm/mine.py", folder)
    (folder / "saving.py").write_text("def third(run, step):\n    if step == 3:\n        run.save()\n")
    (folder / "run.yaml").write_text(CONFIG)
    return folder


@pytest.fixture(scope="module")
def run(folder):
    megarl(folder, "train run.yaml run.dir=whole")
    return folder / "whole"


def test_callbacks_log_save_retire_and_end_the_run(folder, run):
    rows = metrics_of(run)
    assert [row.get("custom/early_stopping/since_best") for row in rows] == [0, None, 1, None, 2, None, 3]
    assert all(row["custom/mixed/kept"] == pytest.approx(row["groups/mixed"]) for row in rows[1:])
    assert sorted(path.name for path in run.glob("checkpoints/step_*")) == ["step_000003", "step_000006"]
    retired = json.loads((run / "checkpoints/step_000006/state.json").read_text())["retired"]
    early = {name for name, step in retired.items() if step < 4}
    last_epoch = {row["prompt_id"] for step in (5, 6) for row in rows_of(run / f"samples/step_{step:06d}.jsonl")}
    assert early and not early & last_epoch
    assert (run / "hf/model.safetensors").is_file() and "finished" in megarl(folder, "status whole")
    assert "a callback has ended" in megarl(folder, "train run.yaml run.dir=whole --resume")
    assert metrics_of(run) == rows


@pytest.mark.full
def test_a_curriculum_resumes_bit_for_bit_and_its_steps_replay(folder, run):
    megarl(folder, "train run.yaml run.dir=killed", failpoint="rank 0 evaluate 3 term")
    assert json.loads((folder / "killed/checkpoints/step_000004/state.json").read_text())["unevaluated"]
    megarl(folder, "train run.yaml run.dir=killed --resume", failpoint="rank 0 update 2")
    norm = re.escape(f"{metrics_of(run)[5]['optim/grad_norm_max']:.6g}")
    printed = megarl(folder, "replay killed --step 5")
    assert re.search(rf"{norm}\W+{norm}", printed) and "has changed" not in printed
    megarl(folder, "train run.yaml run.dir=killed --resume")
    found = compare(recorded_config(run), run, folder / "killed")
    assert found == dict.fromkeys(("prompts", "samples", "metrics", "weights and optimizer"))


@pytest.mark.full
def test_a_rehearsal_is_not_ended_by_a_callback(folder):
    printed = megarl(folder, "rehearse run.yaml run.dir=rehearsed run.callback_arguments.patience=0")
    assert "The rehearsal passed" in printed and "a callback ends" not in printed


EDITED = """
from pathlib import Path

def objective(logprobs, advantages):
    return logprobs * advantages

def edit(run, evaluation):
    if not run.is_trial:
        Path(__file__).write_text("raise SystemExit('edited')")
"""


@pytest.mark.full
def test_all_ranks_keep_an_objective_whose_file_is_edited_before_the_first_update(tmp_path):
    (tmp_path / "edited.py").write_text(EDITED)
    own = "recipe.token_objective=edited:objective run.callbacks=[edited:edit]"
    megarl(tmp_path, f"train quickstart run.dir=run run.steps=1 data.eval_limit=2 schedule.prompts_per_step=8 {own}")
    assert (tmp_path / "edited.py").read_text() != EDITED
    assert metrics_of(tmp_path / "run")[1]["optim/grad_norm_max"] > 0


FAULTY = """
def keep(correct):
    return True

def watch(run, step, metrics):
    run.retire("mistaken")
    return {"seen": metrics["absent"] if step == 2 else step}
"""


@pytest.mark.full
def test_a_failing_callback_loses_no_step_and_mistakes_get_warnings(tmp_path, monkeypatch, capsys):
    (tmp_path / "faulty.py").write_text(FAULTY)
    own = "recipe.filter=faulty:keep run.callbacks=[faulty:watch]"
    train = f"train quickstart run.dir=run run.steps=3 data.eval=null schedule.prompts_per_step=8 {own} --resume"
    printed = megarl(tmp_path, train, fails=True)
    assert "after step 2, run.callbacks=faulty:watch fails: KeyError" in printed and printed.count("'mistaken'") == 1
    megarl(tmp_path, train)
    assert [row.get("custom/watch/seen") for row in metrics_of(tmp_path / "run") if row["step"]] == [1, None, 3]
    (tmp_path / "faulty.py").write_text(FAULTY.replace("True", "False"))
    monkeypatch.chdir(tmp_path)
    warn_of_edits(recorded_config(Path("run")), Path("run"))
    assert "recipe.filter=faulty:keep has changed" in capsys.readouterr().err


FADING = """
def objective(*, logprobs, advantages, step):
    return logprobs * advantages * (step < 2)
"""


@pytest.mark.full
def test_a_run_whose_gradient_vanishes_says_so(tmp_path):
    (tmp_path / "fading.py").write_text(FADING)
    settings = "run.steps=3 data.eval=null schedule.prompts_per_step=8 recipe.token_objective=fading:objective"
    assert megarl(tmp_path, f"train quickstart run.dir=run {settings}").count("learned nothing") == 1
    assert [row.get("alarms/zero_gradient") for row in metrics_of(tmp_path / "run")] == [None, 1, 1]


IDLE = """
def hook():
    return None

def count(*, added, rewards):
    open("added.txt", "w").write(str(int(added.sum())))
    return rewards
"""


@pytest.mark.full
def test_a_rehearsal_adds_all_that_a_hook_may(tmp_path):
    (tmp_path / "idle.py").write_text(IDLE)
    recipe = "recipe=grpo recipe.group_hook=idle:hook recipe.max_added=3 recipe.advantage=idle:count"
    printed = megarl(tmp_path, f"rehearse quickstart data.eval=null schedule.prompts_per_step=4 {recipe}")
    assert "The rehearsal passed" in printed and (tmp_path / "added.txt").read_text() == "12"
