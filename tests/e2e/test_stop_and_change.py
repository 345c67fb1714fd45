"""A user stops a run with Ctrl-C, changes it and evaluates it, with the commands that megarl prints."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from small_runs import gone, rows_of

pytestmark = [pytest.mark.processes, pytest.mark.full]

ROOT = Path(__file__).parents[2]
MEGARL = [sys.executable, "-P", "-m", "megarl"]
CONFIG = """\
run: {dir: my run, steps: 1000, checkpoint_every: 0, callbacks: ["pause:at_step_3"], accept: [no_updates]}
model: {path: built-in}
data: {train: rows.jsonl, eval: rows.jsonl, decontaminate: false, eval_limit: 2, max_prompt_tokens: 16}
recipe: grpo
reward: {name: "mine:constant", grade_truncated: true}
schedule: {prompts_per_step: 2, samples_per_prompt: 2}
rollout: {max_response_tokens: 8}
"""
PAUSE = """\
import pathlib, time

def at_step_3(step):
    if step == 3 and not pathlib.Path("paused").exists():
        pathlib.Path("paused").touch()
        while not pathlib.Path("continue").exists():
            time.sleep(0.05)
"""
PROGRAM = """\
import sys
from megarl.commands.api import launch
from megarl.config import load_config
from megarl.train import train

try:
    {call}
except KeyboardInterrupt:
    sys.exit(130)
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MEGARL_TEST_RUN", str(tmp_path))
    Path("c.yaml").write_text(CONFIG)
    Path("pause.py").write_text(PAUSE)
    Path("mine.py").write_text("def constant(response, answer):\n    return 0.25\n")
    Path("rows.jsonl").write_text("".join(f'{{"question": "{i}+1=", "answer": "{i + 1}"}}\n' for i in range(8)))


def interrupted(command, is_ready=Path("paused").exists, twice=False):
    """Press Ctrl-C as a terminal does, for the whole process group. Return the output."""
    with Path("output").open("w") as output:
        process = subprocess.Popen(
            command,
            stdout=output,
            stderr=output,
            start_new_session=True,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # tests in the background ignore it
        )

    def wait_for(condition):
        deadline = time.monotonic() + 300
        while not condition():
            assert process.poll() is None and time.monotonic() < deadline, Path("output").read_text()
            time.sleep(0.05)

    try:
        wait_for(is_ready)
        os.killpg(process.pid, signal.SIGINT)
        wait_for(lambda: "a second Ctrl-C quits at once" in Path("output").read_text())
        if twice:
            os.killpg(process.pid, signal.SIGINT)
        else:
            Path("continue").touch()
        process.wait(120)
    finally:
        process.kill()
    said = Path("output").read_text()
    assert process.returncode == 130 and "Traceback" not in said and gone(Path.cwd(), 30), said
    return said


def megarl(*arguments, status=0):
    done = subprocess.run([*MEGARL, *arguments], capture_output=True, text=True, timeout=300)
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


def steps_of(run):
    return [row for row in rows_of(Path(run, "metrics.jsonl")) if "optim/lr" in row]


def paste(output):
    """Run the last commands that the output ends a line with."""
    for command in re.findall(r": (megarl (?:train|eval|convert) .*)", output)[-1].split(" && "):
        output = megarl(*shlex.split(command)[1:])
    return output


def test_stop_edit_the_reward_lower_the_rate_and_evaluate():
    said = interrupted([*MEGARL, "train", "c.yaml"])
    assert "stopped by Ctrl-C after step 3, which is saved" in said and "error" not in said
    Path("mine.py").write_text("def constant(response, answer):\n    return 0.75\n")
    paste(megarl("train", "c.yaml", "--resume", "run.steps=4", "reward.cpu_seconds=9", status=2))
    steps = steps_of("my run")
    assert [row["reward/mean"] for row in steps] == [0.25, 0.25, 0.25, 0.75]
    assert "mine.py changed after step 3" in megarl("status", "my run")

    paste(paste(megarl("train", "c.yaml", "--resume", "run.steps=5", "optim.lr=1e-7", status=2)))
    assert [(row["step"], row["optim/lr"]) for row in steps_of("my run-stage2")] == [(5, 1e-7)]
    evaluation = json.loads(Path("my run-stage2/evaluations/step_000005/eval.json").read_text())
    assert evaluation["model"] == "my run-stage2/checkpoints/step_000005"

    paste(megarl("train", "c.yaml", "--resume", "run.steps=1", "optim.beta2=0.9", status=2))
    assert Path("my run-stage3/hf/config.json").is_file()


@pytest.mark.parametrize(
    "command",
    [
        [sys.executable, "-P", "-c", PROGRAM.format(call="train(load_config('c.yaml'))")],
        [sys.executable, "-P", "-c", PROGRAM.format(call="launch('c.yaml', ['learner.world_size=2'])")],
    ],
    ids=["train", "launch"],
)
def test_ctrl_c_saves_and_then_interrupts_a_program(command):
    interrupted(command)
    assert Path("my run/checkpoints/LATEST").read_text().strip() == "step_000003"


def test_ctrl_c_saves_sft_under_the_launch_script():
    def has_steps():
        return Path("my run/metrics.jsonl").exists() and Path("my run/metrics.jsonl").stat().st_size

    said = interrupted(
        [ROOT / "launch/torchrun.sh", "sft", "c.yaml", "run.steps=100000", "run.callbacks=[]"], has_steps
    )
    saved = int(re.findall(r"stopped by Ctrl-C after step (\d+), which is saved", said)[0])
    assert Path("my run/checkpoints/LATEST").read_text().strip() == f"step_{saved:06d}" and "restart" not in said


def test_a_second_ctrl_c_quits_without_saving():
    assert "error: interrupted" in interrupted([*MEGARL, "train", "c.yaml"], twice=True)
    assert not Path("my run/checkpoints/LATEST").exists()
