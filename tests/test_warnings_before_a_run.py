"""Mistakes that let a run start, but waste it. Each warning ends when its advice is followed."""

import json

import pytest

from megarl.config import load_config
from megarl.preflight import machine
from megarl.preflight.data import check_data, check_prompts
from megarl.runtime.terminal import findings_of


@pytest.fixture
def warnings_of(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.jsonl").write_text(
        "".join(json.dumps({"question": f"{n}+1=", "answer": n + 1}) + "\n" for n in range(8))
    )

    def warnings_of(*overrides):
        text = "run: {dir: run}\nmodel: {path: built-in}\nschedule: {prompts_per_step: 4}\ndata: {train: train.jsonl}\n"
        (tmp_path / "run.yaml").write_text(text)
        config = load_config("run.yaml", list(overrides))

        def check():
            machine.check_precision(config)
            check_prompts(config, "train", check_data(config, "train"))

        return " ".join(finding.message for finding in findings_of(check) if finding.verdict == "warning")

    return warnings_of


def test_fp32_on_gpus_must_be_chosen(warnings_of, monkeypatch):
    assert not warnings_of()
    monkeypatch.setattr(machine, "usable_gpus", lambda: 8)
    monkeypatch.setattr(machine.torch.cuda, "get_device_capability", lambda: (9, 0))
    monkeypatch.setattr(machine, "has_bf16_products", lambda: True)
    assert "model.precision is fp32 by default" in warnings_of()
    assert not warnings_of("model.precision=bf16") and not warnings_of("model.precision=fp32")
