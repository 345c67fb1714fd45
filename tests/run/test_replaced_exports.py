"""A later export doesn't destroy the model that it replaces."""

import shutil

import pytest
import torch
from safetensors.torch import load_file
from small_runs import write_config
from whole_runs import megarl, train

from megarl.models.storage.hugging_face import export_model


@pytest.mark.parametrize("has_links", [True, False])
def test_other_weights_are_kept_once_and_the_same_are_not(qwen2, tmp_path, monkeypatch, has_links):
    def refuse(*_):
        raise OSError("no hard links")

    if not has_links:
        monkeypatch.setattr("pathlib.Path.hardlink_to", refuse)
    (name, weight), kept = next(iter(load_file(qwen2 / "model.safetensors").items())), tmp_path / "exports"
    for value, folders in ((1, []), (1, []), (2, ["hf"]), (1, ["hf", "hf.1"]), (3, ["hf", "hf.1"])):
        export_model(tmp_path / "hf", qwen2, [(name, torch.full_like(weight, value))], keep_in=kept)
        assert sorted(path.name for path in kept.glob("*")) == folders
    for folder, value in ((kept / "hf", 1), (kept / "hf.1", 2), (tmp_path / "hf", 3)):
        assert (load_file(folder / "model.safetensors")[name] == value).all() and (folder / "config.json").is_file()


@pytest.mark.full
@pytest.mark.processes
def test_an_extended_run_keeps_its_first_model_and_none_starts_again_over_one(qwen2, tmp_path):
    config, run = write_config(tmp_path, qwen2, 1, learner={"lora": {"rank": 2}}), tmp_path / "run"
    train(config, run, "run.export=true", command="sft")
    first = {file.relative_to(run): file.read_bytes() for name in ("hf", "adapter") for file in (run / name).iterdir()}
    train(config, run, "run.export=true", "run.steps=2", "--resume", command="sft")
    assert all((run / "exports/step_000001" / name).read_bytes() == content for name, content in first.items())
    assert any((run / name).read_bytes() != content for name, content in first.items())
    shutil.rmtree(run / "checkpoints")
    done = megarl("sft", config, run, "--resume")
    assert done.returncode == 2 and "has a trained model but no checkpoint" in done.stderr
