"""The step benchmark refuses unequal work, and its rooflines are those of their definition."""

import importlib
import json
import sys
from pathlib import Path

import pytest

FOLDER = Path(__file__).resolve().parents[2] / "tools/bench"


@pytest.fixture
def step(monkeypatch):
    monkeypatch.syspath_prepend(FOLDER)
    yield importlib.import_module("step")
    for name in ("step", "blocks", "roofline"):
        del sys.modules[name]


def test_skipped_samples_and_other_token_counts_are_unequal_work(step):
    whole = {"trained": 32, "tokens": 2000}
    assert step.unequal(whole, whole | {"tokens": 1900}, 32) == []
    assert step.unequal(whole | {"trained": 31.5}, whole, 32) == ["megarl trained on 31.5 of 32 samples per step"]
    assert step.unequal(whole, whole | {"tokens": 1700}, 32) == ["megarl generated 2000 tokens per step, TRL 1700"]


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
