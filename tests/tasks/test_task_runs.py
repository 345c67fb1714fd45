"""Whole runs with several tasks, and with served teachers."""

import json
import subprocess
import sys
from collections import Counter
from pathlib import Path

import mock_teacher
import oracle
import pytest
import torch
from chat_templates import TEMPLATES, tokenizer_for
from documented_metrics import undocumented
from generated import inputs
from safetensors.torch import load_file, save_file
from small_runs import metrics_of, rows_of
from tiny_models import make_model
from vllm_server import vllm_serve
from whole_runs import megarl, train

from megarl.algorithms.distillation import top_k_kl
from megarl.config import load_config
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.rollout.teacher.served import check_teacher
from megarl.runtime.messages.terminal import HarmfulFinding
from megarl.types import UserError

pytestmark = pytest.mark.processes
DISTIL = ["recipe=on_policy_distillation", "run.steps=2", "run.export=false", "reward.grade_truncated=true"]
TWO_TASKS = """
run: {checkpoint_every: 10}
model: {path: built-in}
data: {max_prompt_tokens: 16, eval_limit: 48}
recipe: {name: grpo, group_filter: zero_variance}
schedule: {prompts_per_step: 32, samples_per_prompt: 8}
optim: {lr: 3.0e-4}
rollout: {max_response_tokens: 24, max_sequences: 256}
eval: {samples_per_prompt: 4}
tasks:
  exact: {weight: 3, data: {train: arithmetic, eval: arithmetic}}
  near:
    data: {train: arithmetic, eval: arithmetic}
    reward: {name: 'near:closeness', correct_at: null}
"""
NEAR = r"""
import math, re
from fractions import Fraction

def closeness(response, answer):
    found = re.search(r"\\boxed\{(-?\d+)\}", response)
    truth = Fraction(re.sub(r"\\frac\{(.*)\}\{(.*)\}", r"\1/\2", answer))
    return -math.log10(1 + abs(int(found[1]) - truth)) if found else -3.0
"""


@pytest.fixture
def job(tmp_path, shared_folder, monkeypatch):
    (cache := shared_folder / "job models").mkdir(exist_ok=True)
    inputs.write_inputs(tmp_path / "job", {"+policy": ("qwen2",), "+teacher": (), "teacher.url": ""}, cache)
    monkeypatch.chdir(tmp_path / "job")


def served(url, key="teacher"):
    return [f"{key}.url={url}", f"{key}.model=models/teacher", f"{key}.retries=0"]


def norms(run):
    return [row["optim/grad_norm"] for row in metrics_of(Path(run))]


@pytest.mark.full
def test_two_tasks_have_their_shares_improve_and_resume_bit_for_bit(job):
    Path("two.yaml").write_text(TWO_TASKS)
    Path("near.py").write_text(NEAR)
    settings = [f"run.steps={(steps := 30)}", "run.keep_best=eval/near/score"]
    done = train("two.yaml", "whole", *settings)
    first, *rows = metrics_of(Path("whole"))
    print(done.stdout[-1500:])
    assert "score" in done.stdout and not undocumented(Path("whole")) and "eval/near/avg@4" not in first
    for step in range(1, steps + 1):
        samples = rows_of(Path(f"whole/samples/step_{step:06d}.jsonl"))
        assert Counter(row["task"] for row in samples) == {"exact": 24 * 8, "near": 8 * 8}
    assert min(row["reward"] for row in samples) < 0
    assert all(rows[-1][name] > first[name] + 0.05 for name in ("eval/exact/avg@4", "eval/near/score"))
    assert (
        megarl("train", "two.yaml", "resumed", *settings, failpoint=f"rank 0 update {steps // 2 + 1}").returncode == 1
    )
    train("two.yaml", "resumed", *settings, "--resume")
    assert metrics_of(Path("resumed")) == [first, *rows]
    assert Path("resumed/hf/model.safetensors").read_bytes() == Path("whole/hf/model.safetensors").read_bytes()
    done = train("whole/config.yaml", "held_out", "model.path=whole/hf", command="eval")
    sets = json.loads(Path("held_out/eval.json").read_text())["sets"]
    assert sets["near"]["score"] == pytest.approx(rows[-1]["eval/near/score"]) and "mean score" in done.stdout


@pytest.mark.full
def test_a_served_teacher_gives_the_gradients_of_a_local_one_and_a_failure_costs_its_sample(job):
    train("base.yaml", "local", *DISTIL, "model.reference=models/teacher")
    with mock_teacher.teacher() as url:
        train("base.yaml", "served", *DISTIL, *served(url))
    assert norms("served") == pytest.approx(norms("local"), rel=1e-4) and not oracle.replay("served").differences
    with mock_teacher.teacher(fails=lambda request: len(request.get("prompt", "")) > 12) as url:
        done = train("base.yaml", "failing", *DISTIL, *served(url))
    assert "the teacher failed" in done.stdout and 0 < metrics_of(Path("failing"))[0]["reward/error"] < 1
    assert not oracle.replay("failing").differences


@pytest.mark.parametrize(
    "settings",
    [
        "recipe.kl_top_k=5",
        pytest.param("recipe.kl_top_k=5 learner.tensor_model_parallel_size=2", marks=pytest.mark.full),
        pytest.param(
            "recipe.kl_top_k=20 learner.context_parallel_size=2 environment.name=user_code:scored_turns",
            marks=pytest.mark.full,
        ),
    ],
)
def test_top_k_distillation_has_the_oracles_gradients_and_is_replayed_without_the_teacher(job, settings):
    with mock_teacher.teacher() as url:
        arguments = [*DISTIL, *served(url), "recipe.kl_in=loss", "run.steps=4", *settings.split()]
        assert megarl("train", "base.yaml", "run", *arguments, failpoint="rank 0 rollout 4").returncode == 1
    report = oracle.replay("run")
    assert not report.differences and not report.unchecked
    done = subprocess.run([sys.executable, "-P", "-m", "megarl", "replay", "run"], capture_output=True, text=True)
    assert "nothing unusual was found" in done.stdout, done.stderr


@pytest.mark.full
def test_one_task_may_have_a_served_teacher_and_another_the_local_one(job):
    with mock_teacher.teacher() as url:
        tasks = [*served(url, "tasks.a.teacher"), "tasks.b.data.train=data/second.jsonl", "learner.world_size=2"]
        train("base.yaml", "run", *DISTIL, "model.reference=models/teacher", *tasks)
    assert not oracle.replay("run").differences


def test_with_the_whole_vocabulary_the_top_k_loss_is_the_full_kl():
    logits = torch.randn(2, 9, 50, dtype=torch.float64, generator=torch.Generator().manual_seed(0)).requires_grad_()
    own, teacher = logits[0].log_softmax(-1), logits[1].detach().log_softmax(-1)
    full = torch.nn.functional.kl_div(teacher, own, log_target=True, reduction="none").sum(1)
    found = [top_k_kl(own.gather(1, top.indices), top.values) for top in (teacher.topk(k) for k in (1, 5, 50))]
    assert (found[0] <= found[1]).all() and (found[1] < full).all() and torch.allclose(found[2], full, atol=1e-12)
    assert torch.allclose(*(torch.autograd.grad(kl.sum(), logits, retain_graph=True)[0] for kl in (found[2], full)))


@pytest.mark.parametrize(
    ("server", "settings", "message"),
    [
        ({"context": 20}, [], "accepts at most 20 tokens; start it with --max-model-len 33"),
        ({}, ["recipe.kl_in=loss", "recipe.kl_top_k=21"], "start it with --max-logprobs 21"),
        ({}, ["teacher.model=missing"], "no model missing.* check that vLLM serves teacher.model"),
        ({}, ["rollout.temperature=0.7"], "use rollout.temperature=1"),
        ({}, ["teacher.model=models/other"], "has another tokenizer"),
    ],
)
def test_a_teacher_that_cannot_be_matched_is_refused(job, server, settings, message):
    subprocess.run(["cp", "-r", "models/teacher", "models/other"], check=True)
    tokenizer = json.loads((file := Path("models/other/tokenizer.json")).read_text())
    ids = tokenizer["model"]["vocab"]
    ids["1"], ids["2"] = ids["2"], ids["1"]
    file.write_text(json.dumps(tokenizer))
    with mock_teacher.teacher(**server) as url, pytest.raises(UserError, match=message):
        check_teacher(load_config("base.yaml", [*DISTIL, *served(url), *settings]), load_tokenizer("models/policy"))


def test_a_served_teacher_with_another_end_token_is_refused(job):
    tokenizer = tokenizer_for(TEMPLATES["qwen2_5"])
    for name, end in (("base", "</s>"), ("chat", "<|im_end|>")):
        tokenizer.eos_token = end
        sizes = {"vocab_size": len(tokenizer), "eos_token_id": tokenizer.eos_token_id, "tie_word_embeddings": False}
        tokenizer.save_pretrained(make_model(Path(name), "llama", **sizes))
        tensors = load_file(f"{name}/model.safetensors")
        tensors["model.embed_tokens.weight"][:, 0] = 100  # so the head's first column is a bias
        tensors["lm_head.weight"][tokenizer.eos_token_id, 0] = 5
        save_file(tensors, f"{name}/model.safetensors", {"format": "pt"})

    def check(policy, teacher):
        settings = [*served(url), f"teacher.model={teacher}", f"model.path={policy}", "data.chat_template=true"]
        check_teacher(load_config("base.yaml", [*DISTIL, *settings]), load_tokenizer(policy))

    with mock_teacher.teacher() as url:
        check("chat", "chat")
        with pytest.raises(HarmfulFinding, match="with </s>, but teacher.model=chat with <.im_end.>"):
            check("base", "chat")


@pytest.mark.full
def test_vllms_own_server_is_such_a_teacher(job):
    train("base.yaml", "local", *DISTIL, "model.reference=models/teacher")
    whole = json.loads(Path("models/teacher/config.json").read_text())["vocab_size"]
    with vllm_serve("models/teacher", "--max-model-len", 64, "--max-logprobs", 64) as url:
        train("base.yaml", "served", *DISTIL, *served(url))
        train("base.yaml", "top_k", *DISTIL, *served(url), "recipe.kl_in=loss", f"recipe.kl_top_k={whole}")
    print(norms("served"), norms("local"))
    assert norms("served") == pytest.approx(norms("local"), rel=1e-4)
    assert not oracle.replay("served").differences and not oracle.replay("top_k").differences
