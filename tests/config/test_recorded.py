"""A resumed run takes its recorded value for each key that its user doesn't give."""

import errno
import json
from functools import reduce
from pathlib import Path
from typing import Literal, get_args, get_origin

import pytest

from megarl.commands.api import _loaded
from megarl.config import Config, dump_config, load_config, parse_config, yaml12
from megarl.config.overrides import apply_overrides, declared
from megarl.config.recorded import CHANGEABLE, ONE_TIME
from megarl.config.run import RunConfig
from megarl.run.resume import check_run_folder
from megarl.runtime.storage.formats.inputs import stamped
from megarl.study.config import load_study
from megarl.types import UserError

MINE = "{model: {path: built-in}, data: {train: arithmetic}}"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.yaml").write_text(MINE)


def begin(name, *overrides, inputs=None):
    config = load_config(name, ["run.dir=run", *overrides])
    return record(config, inputs)


def record(config, inputs=None):
    Path(config.run.dir).mkdir(parents=True)
    files = {"config.yaml": dump_config(config), "versions.json": '{"megarl": "0.3.0"}', "metrics.jsonl": "{}\n"}
    for file, text in (files | {"inputs.json": json.dumps(inputs or stamped({"command": "train"}))}).items():
        Path(config.run.dir, file).write_text(text)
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


def test_a_kept_key_of_an_inner_section_is_named_by_itself(capsys):
    begin("mine.yaml", *NEEDS["reward.judge"], "reward.judge.wait_minutes=0")
    resume("mine.yaml", "reward.name=judge", "reward.judge.url=http://127.0.0.1:1/v1", "reward.judge.model=m")
    assert "reward.judge.wait_minutes=0.0" in capsys.readouterr().err


def test_a_read_error_of_the_record_loses_no_setting(monkeypatch):
    begun, real_open, failures = begin("mine.yaml", "run.keep_every=1"), Path.open, [OSError(errno.EIO, "I/O error")]

    def failing_open(path, *arguments, **options):
        if path.name == "config.yaml" and options.get("encoding") and failures:
            raise failures.pop()
        return real_open(path, *arguments, **options)

    monkeypatch.setattr(Path, "open", failing_open)
    assert resume("mine.yaml") == begun and not failures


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


OTHER_VALUES = {  # of the keys whose type suggests none: key=value, after the settings that it needs
    "run.mirror": "file:///bucket",
    "run.keep_best": "eval/score",
    "run.accept": "[no_updates]",
    "run.every_epoch": "[keep]",
    "run.prometheus_address": "127.0.0.1",
    "environment.verifiers.host_variables": "[GREETING]",
    "schedule.skip_prompts": "[a]",
    "learner.micro_batch_tokens": "4096",
    "learner.megatron": "{cross_entropy_loss_fusion: true}",
    "learner.megatron_ddp": "{bucket_size: 4096}",
    "rollout.vllm": "{max_num_batched_tokens: 4096}",
    "rollout.gpu_memory_utilization": "0.5",
    "rollout.sleep": "false",
    "reward.judge.url": "http://127.0.0.1:2/v1",
    "teacher.url": "http://127.0.0.1:2/v1",
}
NEEDS = {  # the start of a key -> the settings without which it is refused
    "model.reference": ["recipe.kl_coef=0.1"],
    "learner.virtual": ["learner.pipeline_model_parallel_size=4"],
    "learner.expert_tensor": ["learner.tensor_model_parallel_size=4"],
    "learner.overlap_param": ["learner.overlap_grad_reduce=true"],
    "rollout.expert_parallel": ["rollout.tensor_parallel_size=2"],
    "rollout.nodes_per_engine": ["rollout.tensor_parallel_size=2"],
    "rollout.sample_drafts": ["rollout.drafter=drafter"],
    "environment.verifiers": ["environment.verifiers.taskset=mine"],
    "reward.code": ["reward.name=code"],
    "reward.judge": [
        "reward.name=judge",
        "reward.judge={url: 'http://127.0.0.1:1/v1', model: m, prompt: '{response}'}",
    ],
    "teacher": ["recipe.kl_coef=0.1", "teacher={url: 'http://127.0.0.1:1/v1', model: m}"],
}


def value_of(config, key):
    return reduce(getattr, key.split("."), config)


def another_value(key, default):
    """Return the text of a value that isn't the default."""
    kind = declared(Config, key.split("."))
    literals = [value for part in (kind, *get_args(kind)) if get_origin(part) is Literal for value in get_args(part)]
    if key in OTHER_VALUES:
        return OTHER_VALUES[key]
    if isinstance(default, bool):
        return str(not default).lower()
    if others := [value for value in literals if value != default]:
        return str(others[0]).lower()
    return "OTHER" if "str" in str(kind) else str((default or 1) + 1)


@pytest.mark.parametrize("is_in_the_file", [False, True])
@pytest.mark.parametrize("key", sorted({*CHANGEABLE} - {*ONE_TIME, "run.dir"}))
def test_every_changeable_key_that_an_override_has_set_keeps_its_value(key, is_in_the_file):
    needs = [setting for start, settings in NEEDS.items() if key.startswith(start) for setting in settings]
    values, default = yaml12.load(MINE), value_of(load_config("mine.yaml", needs), key)
    in_the_file = [f"{key}={'null' if default is None else default}"] if is_in_the_file else []
    apply_overrides(values, [*needs, *in_the_file])
    Path("mine.yaml").write_text(yaml12.dump(values))
    begun = begin("mine.yaml", f"{key}={another_value(key, default)}")
    assert value_of(begun, key) != default
    for _ in range(2):
        resumed = resume("mine.yaml")
        assert resumed == begun
        Path("run/config.yaml").write_text(dump_config(resumed))


def test_an_edit_of_the_file_replaces_an_earlier_override():
    Path("mine.yaml").write_text(MINE.replace("{model", "{run: {keep_checkpoints: 3, steps: 50}, model"))
    begin("mine.yaml", "run.keep_checkpoints=9", "run.steps=2")
    assert (resume("mine.yaml").run.keep_checkpoints, resume("mine.yaml").run.steps) == (9, 50)  # a trial continues
    Path("mine.yaml").write_text(MINE.replace("{model", "{run: {keep_checkpoints: 4}, model"))
    assert resume("mine.yaml").run.keep_checkpoints == 4


@pytest.mark.parametrize(
    ("length", "override", "is_kept"),
    [
        ("steps: 50, epochs: null", "steps=60", True),
        ("steps: 50", "epochs=2", True),
        ("epochs: 2", "epochs=3", True),
        ("epochs: 2", "epochs=1", False),
        ("epochs: 2", "steps=1", False),
    ],
)
def test_a_longer_length_is_kept_and_a_trial_continues_to_the_files(length, override, is_kept):
    Path("mine.yaml").write_text(MINE.replace("{model", f"{{run: {{dir: run, {length}}}, model"))
    written, begun = load_config("mine.yaml"), begin("mine.yaml", f"run.{override}")
    for _ in range(2):
        resumed = resume("mine.yaml")
        assert resumed == (begun if is_kept else written)
        Path("run/config.yaml").write_text(dump_config(resumed))


def test_an_edit_of_a_copy_of_a_recorded_config_counts():
    Path("mine.yaml").write_text(MINE.replace("{model", "{run: {keep_checkpoints: 3}, model"))
    Path("copy.yaml").write_text(dump_config(load_config("mine.yaml", ["run.keep_checkpoints=9"])))
    begin("copy.yaml")
    Path("copy.yaml").write_text(Path("copy.yaml").read_text().replace("keep_checkpoints: 9", "keep_checkpoints: 3"))
    assert resume("copy.yaml").run.keep_checkpoints == 3


def test_a_shipped_config_replaces_no_override():
    begun = begin("quickstart", "run.stall_minutes=7", "run.steps=3", "learner.world_size=4")
    assert resume("quickstart") == begun
    assert resume("quickstart", "run.steps=9").run.steps == 9


def test_a_one_time_switch_is_not_kept_and_another_setting_is_turned_off_by_its_value():
    begin("mine.yaml", "run.accept_code=1a2b", "run.profile_steps=[1,2]", "run.mirror=file:///x", "run.keep_every=5")
    run = resume("mine.yaml", "run.mirror=null", "run.keep_every=0").run
    assert run == RunConfig(dir="run")


def test_a_mapping_of_options_keeps_those_that_are_not_given():
    begin("mine.yaml", "rollout.vllm.max_num_batched_tokens=4096")
    assert resume("mine.yaml", "rollout.vllm.block_size=32").rollout.vllm.keys() == {
        "max_num_batched_tokens",
        "block_size",
    }
    assert resume("mine.yaml", "rollout.vllm={}").rollout.vllm == {}


def test_a_service_on_another_host_does_not_inherit_the_key():
    begin("mine.yaml", *NEEDS["reward.judge"], "reward.judge.api_key_variable=JUDGE_KEY")
    assert resume("mine.yaml", "reward.judge.url=http://127.0.0.1:2/v1").reward.judge.api_key_variable == "JUDGE_KEY"
    assert resume("mine.yaml", "reward.judge.url=http://localhost:1/v1").reward.judge.api_key_variable is None


def test_a_setting_that_does_not_fit_a_kept_one_is_refused_instead_of_dropping_all():
    begin("mine.yaml", "learner.world_size=1", "run.keep_every=1")
    with pytest.raises(UserError, match="world_size=1 is not a multiple.*\n.*keeps their settings"):
        resume("mine.yaml", "learner.tensor_model_parallel_size=2")


def test_a_config_object_gives_only_the_keys_that_it_sets():
    begun = begin("mine.yaml", "run.keep_every=3")
    assert _loaded(parse_config(yaml12.load(MINE) | {"run": {"dir": "run"}}), [], "train") == begun
    assert _loaded(load_config("mine.yaml", ["run.keep_every=0"]), ["run.dir=run"], "train").run.keep_every == 0


def test_the_runs_of_a_study_keep_its_settings_also_those_that_have_not_begun():
    Path("study.yaml").write_text(
        "{model: {path: built-in}, data: {train: arithmetic, eval: arithmetic}, study: {dir: study, recipes: [grpo, "
        "rloo], seeds: [0], overrides: {grpo: {learner.packing: false}}}}"
    )
    first = load_study("study.yaml", None, ["run.mirror=file:///bucket", "run.keep_every=2"])
    record(first.rows[0].config)
    assert [row.config for row in load_study("study.yaml").rows] == [row.config for row in first.rows]
    assert not any(row.config.run.mirror for row in load_study("study.yaml", None, ["run.mirror=null"]).rows)


def test_a_decaying_schedule_keeps_its_steps():
    begin("mine.yaml", "optim.lr_schedule=cosine", "run.steps=7", inputs={"command": "train"})
    assert resume("mine.yaml").run.steps == resume("mine.yaml", "run.epochs=1").run.steps == 7
