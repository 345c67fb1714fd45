"""Tasks and the everyday settings, up to the prompts of a step."""

import json
from collections import Counter
from pathlib import Path

import pytest

from megarl.commands.api import launch
from megarl.config import dump_config, load_config
from megarl.config.scores import ignored_reward
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.data.prompts import checked_prompts, prompt_texts
from megarl.data.tasks import load_tasks
from megarl.run.early_checks import check_unused_settings
from megarl.run.epochs import counted_epochs
from megarl.run.resume import CHANGEABLE, differing
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.terminal import accepting, findings_of
from megarl.types import UserError

TASKS = """
model: {path: built-in}
recipe: grpo
schedule: {prompts_per_step: 4}
data: {decontaminate: false}
reward: {lenient: true, workers: 3}
tasks:
  sums: {weight: 3, data: {train: a/train.jsonl, eval: [a/test.jsonl, b/test.jsonl]}}
  tests:
    data: {train: b/train.jsonl, eval: b/test.jsonl, prompt_template: '{row.extra.level}+{problem}'}
    reward: {name: code}
    max_response_tokens: 8
"""


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("tasks.yaml").write_text(TASKS)
    for folder in map(Path, "ab"):
        folder.mkdir()
        rows = [{"question": f"{i}+1=", "answer": i + 1, "extra": {"level": 7}, "data_source": "x/y"} for i in range(9)]
        rows = [row | {"tests": "assert True"} for row in rows]
        for name in ("train", "test"):
            (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def prompts_of(config, split="train"):
    return checked_prompts(config, split, load_tokenizer(config.model.path), load_tasks(config, "train")[split])


def test_a_task_takes_what_it_does_not_set_from_the_top_level():
    config = load_config("tasks.yaml", ["tasks.tests.reward.code.seconds=9", "tasks.sums.data.system_prompt=1"])
    sums, tests = config.of_tasks.values()
    assert (sums.reward.lenient, tests.reward.lenient, tests.reward.workers) == (True, False, 3)
    assert (tests.reward.code.seconds, sums.data.system_prompt, tests.data.system_prompt) == (9, "1", None)
    assert config.response_limits == {"sums": 1024, "tests": 8}
    Path("whole.yaml").write_text(dump_config(config))
    assert load_config("whole.yaml") == config


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("tasks.sums.data.trian=x", "tasks.sums.data.trian is not a known key, did you mean train"),
        ("tasks.third={weight: 1}", "tasks.third.data.train is required"),
        ("tasks.sums.data.chat_template=true", "same for all tasks; set data.chat_template"),
        ("tasks.sums.max_response_tokens=2000", "set rollout.max_response_tokens=2000"),
        ("tasks.sums.reward.name=judge", "tasks.sums.reward.name=judge needs a server"),
        (
            "tasks.sums.teacher={url: 'http://a/v1', model: b}",
            "tasks.sums.teacher.url is set, but recipe grpo has no KL",
        ),
        ("tasks.tests.data.prompt_template={row.level}", "tasks.tests: b/train.jsonl.* has no column level"),
        ("schedule.prompts_per_step=16", "sums has 9 .* would supply 12 per step"),
    ],
)
def test_a_mistake_names_its_task(override, message):
    with pytest.raises(UserError, match=message):
        prompts_of(load_config("tasks.yaml", [override]))


def test_every_step_has_the_shares_and_each_task_its_template():
    config = load_config("tasks.yaml")
    prompts, tokenizer = prompts_of(config), load_tokenizer(config.model.path)
    for step in range(7):
        chosen = prompts.at_step(step, 4, 0)
        assert Counter(prompt.task for prompt in chosen) == {"sums": 3, "tests": 1}
        assert all(tokenizer.decode(one.token_ids).endswith("7+" * (one.task == "tests") + one.text) for one in chosen)
    held_out = prompts_of(config, "eval").prompts
    assert Counter(one.source for one in held_out) == {"sums/a": 9, "sums/b": 9, "tests": 9}
    assert len({one.id for one in held_out}) == 27 and {one.data_source for one in held_out} == {"x/y"}


def test_a_resume_may_change_in_a_task_what_it_may_at_the_top_level():
    def changed(*overrides):
        return [
            key
            for key, _, _ in differing(load_config("tasks.yaml", [*overrides]), load_config("tasks.yaml"), CHANGEABLE)
        ]

    assert changed("reward.workers=1", "tasks.sums.reward.concurrency=2") == []
    assert changed("reward.cpu_seconds=1", "tasks.tests.reward.code.seconds=9") == []
    assert changed("reward.as_messages=true", "tasks.tests.weight=2") == [
        "tasks.sums.reward.as_messages",
        "tasks.tests.weight",
        "tasks.tests.reward.as_messages",
    ]
    assert "tasks" in changed("tasks.more={weight: 0}")


def test_braces_in_a_template_stay_unless_they_say_row():
    Path("rows.jsonl").write_text(json.dumps({"question": "{row.answer}", "answer": "B", "options": ["a", "é"]}))
    settings = [
        "data.train=rows.jsonl",
        "data.eval=null",
        r"data.prompt_template={problem} {row.options} \boxed{answer}",
    ]
    config, found = load_config("quickstart", settings), []
    (unlettered,) = findings_of(lambda: found.extend(load_tasks(config, "train")["train"]))
    assert prompt_texts(config.data, found, None) == [r'{row.answer} ["a", "é"] \boxed{answer}']
    assert "write {row.options:lettered}" in unlettered.message


def test_lists_are_concatenated_and_read_in_order_for_so_many_epochs():
    settings = ["data.train=[a/train.jsonl, b/train.jsonl]", "data.shuffle=false", "schedule.prompts_per_step=4"]
    settings.append("data.eval=null")
    config = load_config("quickstart", [*settings, "run.epochs=2.5"])
    prompts = prompts_of(config)
    assert [int(one.text[0]) for step in (2, 4) for one in prompts.at_step(step, 4, 0)] == [8, 0, 1, 2, 0, 1, 2, 3]
    counted = counted_epochs(config, len(prompts.prompts)).run
    assert (counted.steps, counted.epochs) == (10, None)
    assert load_config("quickstart", [*settings, "run.epochs=2", "run.steps=3"]).run.epochs is None
    one_each = [*settings, "schedule.prompts_per_step=1", "schedule.minibatch_prompts=null", "data.train_limit=null"]
    many = load_config("quickstart", [*one_each, "data.train=arithmetic", "data.train_limit=100", "run.epochs=0.07"])
    assert counted_epochs(many, 100).run.steps == 7  # 0.07 * 100 is more than 7


@pytest.mark.processes
def test_epochs_work_on_ranks_that_do_not_read_the_data():
    settings = ["data.train=a/train.jsonl", "data.eval=null", "schedule.prompts_per_step=4", "run.epochs=1"]
    done = launch("quickstart", [*settings, "schedule.minibatch_prompts=null", "run.export=false"], command="sft")
    assert [row["step"] for row in done.metrics] == [1, 2]


@pytest.mark.parametrize("override", ["data.eval=a/test.jsonl", "reward.name=math+0.1*format", "data.eval_limit=2"])
def test_a_top_level_key_that_no_task_takes_is_named(override):
    config, key = load_config("tasks.yaml", [override, "tasks.sums.reward.name=math"]), override.partition("=")[0]
    with accepting([Harmful.UNUSED_SETTING]):
        found = [one.message for one in findings_of(lambda: check_unused_settings(config))]
    said = f"{key}: no task inherits this top-level setting; set it as tasks.NAME.{key}"
    assert found == [said] * (key != "data.eval_limit")


def test_a_mistyped_name_makes_no_task_without_a_word(capsys):
    with pytest.raises(UserError, match="tasks.smus is not a task, did you mean sums"):
        load_config("tasks.yaml", ["tasks.smus.weight=0"])
    with pytest.raises(UserError, match="tasks.third is not a task; to add a task"):
        load_config("tasks.yaml", ["tasks.third.data.train=a/test.jsonl"])
    assert "sums2" in load_config("tasks.yaml", ["tasks.sums2={weight: 0}"]).tasks
    assert "sums2" not in capsys.readouterr().err


@pytest.mark.parametrize("name", ["math", "countdown"])
def test_a_named_reward_is_not_ignored_if_one_task_that_inherits_it_uses_it(name):
    def is_ignored(*overrides):
        playing = [f"reward={{name: {name}}}", "tasks.tests.reward={}", "tasks.tests.environment.name=mine:play"]
        return bool(ignored_reward(load_config("tasks.yaml", [*playing, *overrides]).of_tasks["tests"]))

    assert not is_ignored()
    assert is_ignored(f"tasks.tests.reward.name={name}") and is_ignored("tasks.sums.reward.name=format")


def test_a_recorded_default_reward_is_not_a_named_one():
    config = load_config("quickstart", ["environment.name=mine:play"])
    Path("recorded.yaml").write_text(dump_config(config))
    assert not ignored_reward(config) and not ignored_reward(load_config("recorded.yaml"))
