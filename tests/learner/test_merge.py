"""A merge into bf16 keeps a small adapter, with the same bytes in every layout, and evaluations serve the adapter."""

import json
import shutil

import pytest
import torch
from safetensors.torch import load_file, save_file
from small_runs import rows_of, write_config
from whole_runs import megarl, train

from megarl.learner.conversion.certificate import cast
from megarl.ops.rounding import merge_adapter


def factors(size):
    generator = torch.Generator().manual_seed(0)
    weight, b, a = (torch.randn(shape, generator=generator) for shape in ((1024, 1024), (1024, 32), (32, 1024)))
    return (0.05 * weight).bfloat16(), (size * b).bfloat16(), (0.02 * a).bfloat16()


@pytest.mark.parametrize("size", [1e-5, 1e-4, 1e-2])
def test_a_merge_keeps_the_change_and_is_within_an_ulp(size):
    weight, b, a = factors(size)
    change = 1.5 * b.double() @ a.double()
    exact = weight.double() + change
    converted = cast(merge_adapter(weight, b, a, 1.5, torch.float32), torch.bfloat16, is_merged=True)
    for merged in (merge_adapter(weight, b, a, 1.5, torch.bfloat16), converted):
        assert float(((merged.double() - weight.double()) * change).sum() / change.square().sum()) == pytest.approx(
            1, abs=0.05
        )
        assert ((merged.double() - exact).abs() <= exact.abs() * 2**-7).all()


def test_a_merge_depends_neither_on_shards_nor_on_the_order_of_a_sum(monkeypatch):
    weight, b, a = factors(1e-3)
    whole = merge_adapter(weight, b, a, 4 / 3, torch.bfloat16)
    monkeypatch.setattr("megarl.ops.rounding.MERGED_AT_ONCE", 5000)
    shard = merge_adapter(weight[100:, 7:900], b[100:].flip(1), a[:, 7:900].flip(0), 4 / 3, torch.bfloat16)
    assert torch.equal(shard, whole[100:, 7:900])
    assert torch.equal(merge_adapter(weight, 0 * b, a, 1.0, torch.bfloat16), weight)


@pytest.mark.full
@pytest.mark.processes
def test_eval_of_a_bf16_run_or_its_adapter_samples_as_the_run_did(qwen2, tmp_path):
    sections = {"learner": {"lora": {"rank": 2}}, "rollout": {"max_response_tokens": 8}, "recipe": "reinforce"}
    base = shutil.copytree(qwen2, tmp_path / "base")  # in bf16: an engine may keep more of an fp32 file than a learner
    weights = {name: weight.bfloat16() for name, weight in load_file(qwen2 / "model.safetensors").items()}
    save_file(weights, base / "model.safetensors", {"format": "pt"})
    config, run = write_config(tmp_path, base, 1, **sections), tmp_path / "run"
    train(config, run, "model.precision=bf16", "run.export=true")
    trained = [row["response"] for row in rows_of(run / "samples/eval_000001.jsonl")]
    assert trained != [row["response"] for row in rows_of(run / "samples/eval_000000.jsonl")]
    for name, model in (("checkpoint", run), ("adapter", run / "adapter")):
        done = megarl("eval", run / "config.yaml", tmp_path / name, f"model.path={model}")
        assert done.returncode == 0, done.stderr
        rows = rows_of(tmp_path / name / "problems.jsonl")
        assert [row["response"] for row in rows] == trained
        assert "model.path (adapter)/adapter_model.safetensors" in json.loads(
            (tmp_path / name / "inputs.json").read_text()
        )
