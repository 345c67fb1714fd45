"""Runs the tutorials' shell blocks in bash, and compares what they print with the `output` block after each.

Numbers and spacing may differ, and ... stands for any text. What each block printed stays in the test's folder.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import forks
import pytest
from page_blocks import blocks, check
from published_models import MODELS
from small_runs import metrics_of, rows_of
from vllm_server import vllm_serve

ROOT = Path(__file__).parents[1]
pytestmark = [pytest.mark.full, pytest.mark.processes]
NOT_RUN = ("needs a package index", "needs the hub", "needs another tool")


@pytest.fixture(autouse=True)
def clone(tmp_path, monkeypatch):
    for folder in ("examples/tool_use", "examples/sql_agent", "examples/support", "megarl/data/base_model"):
        shutil.copytree(ROOT / folder, tmp_path / folder)
    command = forks.proxied([sys.executable, "-P", "-m", "megarl", "train"], os.environ)[:-1]
    (program := tmp_path / "bin/megarl").parent.mkdir()
    program.write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{program.parent}:{Path(sys.executable).parent}", prepend=":")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.chdir(tmp_path)


def assert_shows(shown, printed):
    def form(text):
        return re.sub(r"[-+]?\d+([.,]\d+)*", "0", text).replace(" ", "")

    for line in shown.splitlines():
        assert re.search(".*".join(map(re.escape, form(line).split("..."))), form(printed)), f"{line}\n\n{printed}"


def follow(name):
    """Return what the page's last block has printed."""
    printed, url = "", "no server"
    with ExitStack() as held:
        for place, (language, needs, text) in enumerate(blocks(ROOT / f"docs/tutorials/{name}.md", "sh", "output")):
            if language == "output":
                assert_shows(text, printed)
            elif text.startswith("vllm serve"):
                url = held.enter_context(vllm_serve(*shlex.split(text)[2:]))
            elif needs == "needs a cluster":
                check(shlex.split(text.partition("launch/slurm.sbatch")[2]))
            elif needs == "needs a CUDA toolkit":
                assert text.partition("\n")[2] in (ROOT / "docs/install.md").read_text()
            elif needs not in NOT_RUN:
                command = ["bash", "-eo", "pipefail", "-c", text.replace("http://127.0.0.1:8000", shlex.quote(url))]
                done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=900)
                Path(f"{name}_{place}.log").write_text(printed := done.stdout)
                assert done.returncode == 0, text + printed
    return printed


def gain(run, metric):
    first, *_, last = metrics_of(Path(run))
    return last[metric] - first[metric]


def test_the_model_learns_what_an_own_reward_asks_for():
    follow("own_data")
    assert gain("runs/sums", "eval/part/my_reward.shows_work") > 0.2 and gain("runs/sums", "eval/part/math") > 0.15
    assert Path("runs/sums/hf/model.safetensors").is_file()


def test_the_agent_learns_its_statement_and_its_good_episodes_are_demonstrations():
    follow("tool_agent")
    assert Path("examples/sql_agent/shop.py").read_text().endswith(Path("my_shop.py").read_text())
    assert gain("runs/agent", "eval/avg@1") > 0.2 and gain("runs/agent", "eval/ending/timeout") < -0.05

    subprocess.run(["megarl", "samples", "runs/agent", "--best", "8", "--out", "good.jsonl"], check=True)
    good = rows_of(Path("good.jsonl"))
    assert len(good) > 50 and {row["tools"][0]["function"]["name"] for row in good} == {"sql"}
    again = ["data.train=good.jsonl", "model.path=runs/warm/hf", "run.steps=1", "optim.warmup_steps=0", "run.dir=again"]
    subprocess.run(["megarl", "sft", "examples/sql_agent/sft.yaml", *again], check=True)
    assert metrics_of(Path("again"))[-1]["optim/loss"] < 0.2  # they are written as the policy has read them


def test_the_loop_between_two_runs_improves_the_model_and_its_card_tells_how():
    follow("iteration")
    base = json.loads(Path("evals/base/eval.json").read_text())["sets"]["sums_test"]["avg@8"]["value"]
    first, *_, last = metrics_of(Path("runs/rl"))
    assert base < first["eval/avg@8"] < last["eval/avg@8"]
    held_out = {row["id"] for row in rows_of(Path("sums_test.jsonl"))}
    assert not held_out & {row["id"] for name in ("raft", "mixed") for row in rows_of(Path(f"{name}.jsonl"))}
    card = Path("runs/rl/hf/README.md").read_text()
    assert all(
        fact in card for fact in ("base_model: built-in", "raft.jsonl", "mixed.jsonl", f"{last['eval/avg@8']:.4}")
    )


def test_pairs_teach_a_chat_model_a_rule_that_neither_its_chats_nor_lengths_show():
    follow("chat_model")
    first, *_, last = metrics_of(Path("runs/dpo"))
    assert first["validation/likelihood_accuracy"] < 0.65 and last["validation/likelihood_accuracy"] > 0.85


def test_an_own_algorithm_trains_and_two_seeds_do_not_tell_it_from_grpo():
    low, high = map(float, re.search(r"`mine`.*\[(\S+), (\S+)]", follow("own_algorithm")).groups())
    assert low < 0 < high and 0 < metrics_of(Path("runs/versus/mine/seed_0"))[1]["samples/kept"] < 128
    assert "Not comparable" not in Path("runs/versus/report.md").read_text()


def test_a_cluster_job_is_planned_and_the_trial_is_served():
    (model := Path("models/qwen3-4b")).mkdir(parents=True)
    (model / "config.json").write_text(json.dumps(MODELS["qwen3_4b"][1]))
    assert re.search(r"\\boxed{\d+}$", json.loads(follow("cluster"))["choices"][0]["text"])
