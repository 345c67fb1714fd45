"""Trained drafters on the emulated GPU: their acceptance is the predicted one, and samples stay the policy's."""

import json
import os
import subprocess
import sys
from pathlib import Path

import emulated_gpu
import numpy as np
import pytest
import tiny_drafters
import torch
from generated import inputs
from generated.on_gpus import NO_DYNAMO, SMALL_GRAPHS
from small_runs import rows_of
from test_speculation import BINS, p_value
from tiny_drafters import DRAFTS, PROMPT, built_in_policy, replayed_length
from whole_runs import megarl

from megarl.data.generators.arithmetic import tokenizer

pytestmark = [pytest.mark.processes, pytest.mark.full]
HERE = Path(__file__).parent
PROMPTS = [list(ids) for ids in dict.fromkeys(map(tuple, tiny_drafters.prompts(32, "test")))][:16]
EVERYTHING = ["sleep", "carry_over", "nan", "in_place", "restart"]


def sampled(folder, drafter, events, workers=1, settings=""):
    """Return the responses and metrics after each event."""
    settings += f" rollout.drafter={drafter.save(folder / 'drafter', 2)} rollout.speculative_tokens={DRAFTS}"
    settings += f" rollout.tensor_parallel_size={workers}"
    (file := folder / "case.json").write_text(json.dumps({"prompts": PROMPTS, "events": events, "settings": settings}))
    variables = os.environ | emulated_gpu.node(workers, folder)
    variables["PYTHONPATH"] = os.pathsep.join([variables["PYTHONPATH"], str(HERE), str(HERE.parent / "support")])
    done = subprocess.run([sys.executable, HERE / "with_drafter.py", file], env=variables, timeout=900)
    log = (folder / "rollout_0.log").read_text()
    assert not done.returncode and "Graph capturing finished" in log, log[-5000:]
    return json.loads(file.read_text())


def p_value_against_the_policy(rounds):
    """Test the randomised probability integral transform of all tokens, with the likeliest token first."""
    policy, generator, places = built_in_policy(torch.float64), np.random.default_rng(0), []
    for result in rounds.values():
        for prompt, tokens, logprobs in zip(PROMPTS, result["token_ids"], result["logprobs"], strict=True):
            every = policy(torch.tensor([prompt + tokens])).logits[0, PROMPT - 1 : -1].softmax(-1)
            chosen = every.gather(-1, torch.tensor(tokens)[:, None])
            assert (chosen[:, 0].log() - torch.tensor(logprobs)).abs().max() < 1e-3
            places += ((every * (every > chosen)).sum(-1) + chosen[:, 0] * generator.random(len(tokens))).tolist()
    print(f"p = {(p := p_value(np.histogram(places, BINS, (0, 1))[0])):.2g} for {len(places)} tokens")
    return p


@pytest.mark.parametrize(
    ("name", "workers"),
    [
        ("eagle3_specforge", 1),
        ("dflash_zlab", 1),
        ("dspark_deepseek", 1),
        ("eagle3_deepseek", 2),
        ("dflash_speculators", 2),
        ("dspark_specforge", 2),
    ],
)
def test_a_drafter_keeps_its_predicted_acceptance_and_the_policys_distribution(emulated, name, workers, tmp_path):
    drafter, policy = tiny_drafters.trained(name), built_in_policy()
    rounds = sampled(tmp_path, drafter, EVERYTHING if workers == 1 else EVERYTHING[:2], workers)
    for event, result in rounds.items():
        responses = zip(PROMPTS, result["token_ids"], result["weight_versions"], strict=True)
        measured, predicted = result["engines/acceptance_length"], replayed_length(policy, drafter, responses)
        print(f"{name} after {event}: {measured:.2f} tokens per step, {predicted:.2f} predicted")
        if event == "nan":
            assert measured < 1.2 and "drafter.model." in result["damage"]  # its constant guess is seldom right
        else:
            assert measured == pytest.approx(predicted, rel=0.05) and predicted > 1.5 and not result["damage"]
        assert result["restarts"] == (event == "restart") and result["engines/break_even_length"] > 1
    assert any(len(set(versions)) > 1 for versions in rounds["carry_over"]["weight_versions"])
    assert p_value_against_the_policy(rounds) > 0.001


def test_sampled_drafts_keep_the_distribution_too(emulated, tmp_path):
    events = ["sleep", "carry_over", "in_place"]
    rounds = sampled(tmp_path, tiny_drafters.trained("dflash_deepseek"), events, settings="rollout.sample_drafts=true")
    print(lengths := [result["engines/acceptance_length"] for result in rounds.values()])
    assert min(lengths) > 1.5 and p_value_against_the_policy(rounds) > 0.001


@pytest.fixture
def run_with_nan(emulated, tmp_path):
    """run_with_nan(command, settings) -> the ended process, whose drafter has NaN weights and is asked to sample."""
    folder, drafter = tmp_path / "job", tiny_drafters.Drafter("dspark_deepseek", 128, 32).requires_grad_(False)
    inputs.write_inputs(folder, {"+policy": ("built-in",)}, tmp_path)
    drafter.fc.weight.fill_(torch.nan)
    drafter.save(folder / "drafter", 2)
    (folder / "node").mkdir()

    def run(command, settings):
        settings += (
            f" rollout.drafter=drafter rollout.sample_drafts=true rollout.max_sequences=8 {SMALL_GRAPHS} {NO_DYNAMO}"
        )
        variables = emulated_gpu.node(1, folder / "node")
        return megarl(command, "base.yaml", "run", *settings.split(), folder=folder, variables=variables, seconds=900)

    return run


def test_samples_that_a_broken_drafter_has_biased_are_never_trained_on(run_with_nan, tmp_path):
    done = run_with_nan("train", "model.precision=bf16 reward.grade_truncated=true run.checkpoint_every=1")
    said, run = done.stdout + done.stderr, tmp_path / "job/run"
    assert done.returncode == 1 and "samples are discarded" in said and "rollout.drafter=null" in said, said
    assert not [row for file in run.glob("metrics.jsonl") for row in rows_of(file) if row["step"]]
    assert not [*run.glob("checkpoints/step_*")]


def test_an_evaluation_drafts_greedily_so_a_broken_drafter_only_costs_time(run_with_nan, tmp_path):
    done = run_with_nan("eval", "model.precision=fp32 data.eval=data/test.jsonl eval.temperature=0.01")
    assert not done.returncode, done.stdout + done.stderr
    assert "Qwen3DSparkModel" in next((tmp_path / "job/run").rglob("rollout_0.log")).read_text()
    responses = {
        sample["response"]
        for row in rows_of(tmp_path / "job/run/problems.jsonl")
        for sample in row.get("samples", [row])
    }
    policy, likeliest = built_in_policy(torch.float64), set()
    for row in inputs.FILES["test"]:
        prompt = torch.tensor([tokenizer().encode(row["question"])])
        tokens = policy.generate(prompt, do_sample=False, max_new_tokens=12)[0, prompt.size(1) :]
        likeliest.add(tokenizer().decode(tokens, skip_special_tokens=True))
    assert responses == likeliest
