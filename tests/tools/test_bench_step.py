"""The step benchmark refuses unequal work, and its rooflines are those of their definition."""

import importlib
import json
import subprocess
import sys
from argparse import Namespace
from dataclasses import replace
from pathlib import Path

import psutil
import pytest
from published_models import MODELS

from megarl.config import load_config
from megarl.planner.search import refusal_of

FOLDER = Path(__file__).resolve().parents[2] / "tools/bench"


@pytest.fixture
def step(monkeypatch):
    monkeypatch.syspath_prepend(FOLDER)
    yield importlib.import_module("step")
    for name in ("step", "blocks", "roofline", "workloads", "trl_step", "cluster", "scripted_engines"):
        sys.modules.pop(name, None)


def test_skipped_samples_and_other_token_counts_are_unequal_work(step):
    whole = {"trained": 32, "tokens": 2000}
    assert step.unequal(whole, whole | {"tokens": 1900}, 32) == []
    assert step.unequal(whole | {"trained": 31.5}, whole, 32) == ["megarl trained on 31.5 of 32 samples per step"]
    assert step.unequal(whole, whole | {"tokens": 1700}, 32) == ["megarl generated 2000 tokens per step, TRL 1700"]


def test_a_known_gpus_step_is_planned_with_the_measured_lengths(step, tmp_path):
    model = tmp_path / "model"
    model.mkdir()
    (model / "config.json").write_text(json.dumps(MODELS["qwen2_5_0_5b_gsm8k"][1]))
    work = step.gpu_step.GPU_WORKLOADS["0.5B"]
    config = load_config(step.gpu_step._write_inputs(work, model, tmp_path / "inputs"), ["model.precision=bf16"])

    short, long = (step.gpu_step._planned(config, {"tokens": 512 * mean}, work, "NVIDIA H200") for mean in (100, 300))

    assert 2 < long["seconds"]["update"] / short["seconds"]["update"] < 3
    assert 10 < short["gib"] < 141


def test_a_group_of_equal_rewards_is_not_trained_on(step, tmp_path):
    rewards = {"same": [0.1, 0.1, 0.1], "mixed": [0.0, 1.0, 1.0]}
    rows = [json.dumps({"prompt_id": name, "reward": one}) for name, group in rewards.items() for one in group]
    (tmp_path / "samples").mkdir()
    (tmp_path / "samples/step_000007.jsonl").write_text("\n".join(rows))
    assert step.with_advantage(tmp_path, 7) == 3


def test_generation_is_bound_by_the_slower_of_gemm_and_memory(step):
    machine = step.Machine(gemm_flops=100.0, memory_bytes=10.0)
    assert machine.rooflines(600.0, 5, response_length=2) == {"generation": 2.0, "update": 6.0, "weight_sync": 1.0}
    assert machine.rooflines(600.0, 5, response_length=8)["generation"] == 4.0


@pytest.mark.full
@pytest.mark.processes
def test_both_sides_play_the_same_episodes_and_only_one_repeats_their_prompts(step, request, tmp_path):
    from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig

    if not (trl := Path(sys.prefix, "trl")).exists():
        (pytest.fail if request.config.getoption("require_programs") else pytest.skip)("needs TRL: make trl")
    work = step.WORKLOADS["episodes"]
    tokenizer = AutoTokenizer.from_pretrained(step.model_folder(work.model))
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_attention_heads": 1, "num_hidden_layers": 1}
    AutoModelForCausalLM.from_config(LlamaConfig(vocab_size=len(tokenizer), **sizes)).save_pretrained(tmp_path / "tiny")
    tokenizer.save_pretrained(tmp_path / "tiny")
    work = replace(work, model=str(tmp_path / "tiny"), micro_batches=(8,))
    earlier = set(psutil.Process().children())
    result = step.compare(work, tmp_path, Namespace(block=None, overrides=[], trl_env=trl, repeats=1))
    assert psutil.STATUS_ZOMBIE not in {child.status() for child in set(psutil.Process().children()) - earlier}
    ours, theirs = result["megarl"], result["trl"]
    assert result["unequal"] == [] and ours["tokens"] == pytest.approx(32 * 3 * 16, rel=0.02)
    assert isinstance(theirs["pilot"]["vllm, micro-batch 8"], float) and min(ours["blocks"]) > 0
    row = json.loads((tmp_path / "prompts.jsonl").read_text().partition("\n")[0])
    templated = AutoTokenizer.from_pretrained(tmp_path / "model").apply_chat_template
    prompt = len(templated(row["prompt"], row["tools"], add_generation_prompt=True)["input_ids"])
    assert theirs["computed"] - ours["computed"] == pytest.approx(28 * prompt, rel=0.05)


def test_the_page_has_the_stored_tables(step):
    results = FOLDER.parents[1] / "docs/results"
    table = step.table(json.loads((results / "trl_speed.json").read_text())).partition("\n\n")[2]
    assert table in (results / "performance.md").read_text()


def test_the_page_of_the_cluster_has_the_stored_table(step):
    results, cluster = FOLDER.parents[1] / "docs/results", importlib.import_module("cluster")
    assert cluster.table(json.loads((results / "cluster.json").read_text())) in (results / "cluster.md").read_text()


@pytest.mark.full
@pytest.mark.processes
def test_a_small_simulated_cluster_trains_with_and_without_staleness(tmp_path):
    small = "rollout.engines=4 rollout.max_sequences=24 rollout.max_response_tokens=2000 schedule.prompts_per_step=32"
    flags = f"--modes synchronous,in_flight --steps 1 --speed 20 --ranks 2 --out {tmp_path / 'out.json'}"
    command = [sys.executable, FOLDER / "cluster.py", *flags.split(), *small.split(), "schedule.minibatch_prompts=8"]
    subprocess.run(command, check=True, capture_output=True)
    synchronous, in_flight = json.loads((tmp_path / "out.json").read_text()).values()
    assert synchronous["staleness/mean"] == 0 < in_flight["staleness/mean"] <= 4
    assert 0 < synchronous["engines_busy"] <= 1 and 0 < in_flight["engines_busy"] <= 1


def test_the_page_shows_the_recorded_simulation_of_long_responses_whose_layouts_fit(step):
    results, tail = FOLDER.parents[1] / "docs/results", importlib.import_module("tail")
    assert tail.table(json.loads((results / "tail.json").read_text())) in (results / "cluster.md").read_text()
    for workload in tail.LONG_WORKLOADS.values():
        config, _, memory = tail.shipped(workload.config, *workload.settings, *tail.CARRIED)
        assert refusal_of(config, memory) is None


def test_the_page_shows_the_recorded_simulation_of_drafters(step):
    results, drafters = FOLDER.parents[1] / "docs/results", importlib.import_module("drafters")
    assert drafters.table(json.loads((results / "drafters.json").read_text())) in (results / "cluster.md").read_text()
