"""A resumed run takes its recorded value for each key that its user doesn't give."""

import json
from pathlib import Path

import pytest

from megarl.config import dump_config, load_config
from megarl.run.resume import check_run_folder
from megarl.runtime.storage.formats import stamped
from megarl.types import UserError

MINE = "{model: {path: built-in}, data: {train: arithmetic}}"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.yaml").write_text(MINE)


def begin(name, *overrides, inputs=None):
    config = load_config(name, ["run.dir=run", *overrides])
    Path("run").mkdir()
    files = {"config.yaml": dump_config(config), "versions.json": '{"megarl": "0.3.0"}', "metrics.jsonl": "{}\n"}
    for file, text in (files | {"inputs.json": json.dumps(inputs or stamped({"command": "train"}))}).items():
        Path("run", file).write_text(text)
    return config


def resume(name, *overrides):
    config = load_config(name, ["run.dir=run", *overrides])
    check_run_folder(config, "train", resume=True)
    return config


def test_a_key_that_is_not_given_keeps_its_value_and_the_run_says_so(capsys):
    begun = begin("mine.yaml", "optim.lr=0.125", "recipe=dapo", "recipe.clip_high=0.5", "learner.lora.rank=4")
    assert resume("mine.yaml") == begun
    said = capsys.readouterr().err
    assert "run keeps its recorded" in said and "optim.lr" in said and "recipe.clip_high" in said


def test_a_value_that_the_run_has_resolved_is_kept_without_a_message(capsys):
    begun = begin("mine.yaml", "data.chat_template=false", "eval.max_prompt_tokens=9")
    assert resume("mine.yaml") == begun and not capsys.readouterr().err


def test_a_repeated_command_says_nothing(capsys):
    assert begin("quickstart", "optim.lr=0.125") == resume("quickstart", "optim.lr=0.125")
    assert not capsys.readouterr().err


@pytest.mark.parametrize("override", ["optim.lr=0.5", "recipe=rloo", "learner.lora.rank=4", "recipe.clip_high=0.3"])
def test_a_given_key_is_never_replaced(override):
    begin("mine.yaml", "recipe=grpo")
    with pytest.raises(UserError, match="but the run to resume has"):
        resume("mine.yaml", override)


def test_a_source_that_is_removed_from_a_mixture_does_not_come_back():
    begin("mine.yaml", "data.train={arithmetic: 1, a.jsonl: 1}")
    Path("mine.yaml").write_text(MINE.replace("arithmetic", "{arithmetic: 1}"))
    with pytest.raises(UserError, match="data.train=.*but the run to resume has"):
        resume("mine.yaml")


def test_a_changeable_key_takes_the_default_unless_a_shipped_config_sets_it():
    begun = begin("quickstart", "run.stall_minutes=7", "run.steps=3")
    assert resume("quickstart").run == begun.run.model_copy(update={"stall_minutes": 50})
    assert resume("quickstart", "run.steps=9").run.steps == 9


def test_a_decaying_schedule_keeps_its_steps():
    begin("mine.yaml", "optim.lr_schedule=cosine", "run.steps=7", inputs={"command": "train"})
    assert resume("mine.yaml").run.steps == resume("mine.yaml", "run.epochs=1").run.steps == 7
