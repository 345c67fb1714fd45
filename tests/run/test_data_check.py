"""A restart reuses the data check in the run's folder, unless that is stale or damaged."""

import json
import os
import pickle
import shutil
import zipfile
from pathlib import Path

import pytest

from megarl.config import load_config
from megarl.config.shipped import BUILT_IN_MODEL
from megarl.data import prompts
from megarl.data.chat.tokenizer import policy_tokenizer
from megarl.data.checks import prompt_checks
from megarl.data.origins import commit_key, source_key
from megarl.data.sft import demonstrations
from megarl.loop.preflight import check_run
from megarl.loop.preflight import data as data_checks
from megarl.run import data_check
from megarl.runtime.messages.log import forget_messages
from megarl.runtime.messages.terminal import collecting

KEPT = Path("run", data_check.FILE)
ROWS = [{"question": f"{number}+1=", "answer": str(number + 1)} for number in range(100)]
ONE_RANK = ["learner.world_size=1", "learner.tensor_model_parallel_size=1"]


def write(name, rows):
    Path(name).write_text("".join(json.dumps(row) + "\n" for row in rows))


@pytest.fixture
def passes(tmp_path, monkeypatch):
    """The names of the passes over all rows that the last `start` has made."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(data_check, "LEAST_BYTES", 0)
    shutil.copytree(BUILT_IN_MODEL, "model")
    Path("rows").mkdir()
    write("rows/a.jsonl", [{"question": "1+1=", "answer": ""}, {"question": "1+" * 200, "answer": "1"}, *ROWS])
    write("held.jsonl", [ROWS[7], {"question": "5+5=", "answer": "10"}])
    made = []
    for module, name in (
        (data_checks, "load_tasks"),
        (prompts, "select_fitting"),
        (demonstrations.DemonstrationEncoder, "fits"),
        (prompt_checks, "sample_rows"),
    ):

        def counted(*arguments, name=name, function=getattr(module, name), **options):  # noqa: B008, B009
            made.append(name)
            return function(*arguments, **options)

        monkeypatch.setattr(module, name, counted)
    return made


def config_of(*overrides):
    keys = ["run.dir=run", "model.path=model", "data.train=rows", "data.eval=held.jsonl", *ONE_RANK]
    return load_config("quickstart", [*keys, "schedule.prompts_per_step=4", "schedule.minibatch_prompts=4", *overrides])


def start(passes, *overrides, command="train"):
    """Return a start's checked run, as rank 0 gets it from its launcher, and all that it has found."""
    passes.clear()
    forget_messages()
    with collecting() as findings:
        original = check_run(config_of(*overrides), command, resume=True)
    checked = pickle.loads(pickle.dumps(original))
    config, data = checked.config, checked.data
    with checked.holding_folder(command, True):
        rows = {split: ([*of], data.unusable(config, split), of.digests) for split, of in checked.problems.items()}
    return checked, ((rows, data.previews, config), findings)


TASKS = ["tasks={one: {data: {train: rows}}, two: {data: {train: rows, prompt_template: '0+{problem}'}}}"]


@pytest.mark.parametrize("overrides", [[], TASKS, ["run.steps=null", "run.epochs=1"]], ids=["plain", "tasks", "epochs"])
def test_a_restart_reads_no_row_and_finds_what_the_first_start_did(passes, overrides):
    first, found = start(passes, *overrides)
    assert (
        {*passes} == {"load_tasks", "select_fitting", "sample_rows"} and first.problems.unusable["train"] and found[1]
    )
    os.utime("rows/a.jsonl")  # as after a copy
    again, found_again = start(passes, *overrides)
    assert passes == [] and found_again == found
    tokenizer = policy_tokenizer(first.config.model)
    steps = [run.data.prompts(run.config, "train", tokenizer).at_step(3, 4, 0) for run in (first, again)]
    assert [(one.id, [*one.token_ids]) for one in steps[0]] == [(one.id, [*one.token_ids]) for one in steps[1]]


def test_a_restart_of_sft_lists_the_rows_that_its_template_rejects(passes):
    template = "{% for m in messages %}{{ raise_exception('no') if m.content == '3+1=' }}{{ m.content }}{% endfor %}"
    Path("model/chat_template.jinja").write_text(template)
    overrides = "data.chat_template=true", "data.eval=null"
    first, found = start(passes, *overrides, command="sft")
    again, found_again = start(passes, *overrides, command="sft")
    assert passes == [] and found_again == found and again.data.selections == first.data.selections
    assert [row.row for row in again.data.selections["train"].rejected] == ["a.jsonl:6"]


def test_a_restart_from_the_recorded_config_reads_no_row(passes):
    first, _ = start(passes, "data.chat_template=null")
    chat_template, limit, _ = first.config.prompt_settings
    start(passes, f"data.chat_template={chat_template}", f"eval.max_prompt_tokens={limit}")
    assert passes == []


def edit_in_place(name, old, new):
    """Change a file, but neither its size nor its time."""
    status = os.stat(name)
    Path(name).write_text(Path(name).read_text().replace(old, new))
    os.utime(name, ns=(status.st_atime_ns, status.st_mtime_ns))


CHANGES = {
    "a row": lambda patch: edit_in_place("rows/a.jsonl", '"50+1="', '"49+2="'),
    "an evaluation row": lambda patch: edit_in_place("held.jsonl", '"5+5="', '"9+1="'),
    "a new file": lambda patch: write("rows/b.jsonl", [{"question": "2+2=", "answer": "4"}]),
    "the tokenizer": lambda patch: edit_in_place("model/tokenizer.json", '"version"', ' "version"'),
    "a setting": lambda patch: ["data.decontaminate=false"],
    "the reward": lambda patch: ["reward.lenient=false" if config_of().reward.lenient else "reward.lenient=true"],
    "run.accept": lambda patch: ["run.accept=[dropped_prompts]"],
    "megarl's version": lambda patch: patch.setattr(data_check, "package_versions", lambda names: {"other": "1"}),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_stale_check_is_replaced(passes, monkeypatch, change):
    start(passes)
    overrides = CHANGES[change](monkeypatch) or []
    _, found = start(passes, *overrides)
    assert "load_tasks" in passes
    assert start(passes, *overrides)[1] == found and passes == []


@pytest.mark.parametrize("member", ["state", "train", "eval", "the end"])
def test_a_damaged_check_is_replaced(passes, member):
    _, (rows, _) = start(passes)
    content = bytearray(KEPT.read_bytes())
    if member == "the end":
        del content[-100:]
    else:
        with zipfile.ZipFile(KEPT) as archive:
            stored = archive.read(member)
        content[content.index(stored) + len(stored) // 2] ^= 1
    KEPT.write_bytes(content)
    _, (rows_again, findings) = start(passes)
    assert "load_tasks" in passes and rows_again == rows and "the data is checked again" in findings[0].message
    start(passes)
    assert passes == []


def test_a_check_may_hold_only_data(passes):
    start(passes)
    with zipfile.ZipFile(KEPT) as archive:
        key = archive.read(data_check.KEY)
    with zipfile.ZipFile(KEPT, "w") as archive:
        archive.writestr(data_check.KEY, key)
        archive.writestr("state", pickle.dumps(print))
    assert "could run code" in start(passes)[1][1][0].message and "load_tasks" in passes


def test_rows_with_a_value_that_a_restart_would_refuse_are_not_kept(passes):
    new = check_run(config_of(), "train", resume=True).new_data_check
    splits = new.check.data.problems.splits
    splits["train"] = data_check.Problems(problem.replaced(row={"path": Path()}) for problem in splits["train"])
    Path("run").mkdir()
    new.keep(Path("run"))
    assert os.listdir("run") == []


def test_a_file_that_changes_while_it_is_read_is_not_kept(passes, monkeypatch):
    load = data_checks.load_tasks
    monkeypatch.setattr(data_checks, "load_tasks", lambda *given: (load(*given), write("rows/a.jsonl", ROWS))[0])
    start(passes)
    assert not KEPT.exists()


def test_a_check_leaves_the_disk_to_checkpoints(passes, monkeypatch):
    monkeypatch.setattr(data_check, "MOST_SHARE", 1e-15)
    start(passes)
    assert not KEPT.exists()


def test_a_hub_data_set_is_reused_only_at_the_commit_that_the_run_began_with(passes, monkeypatch):
    def from_hub(*given):
        splits = load(*given)
        splits.origins.update({commit_key("a/b"): "1" * 40, source_key("a/b"): "1" * 40})
        return splits

    load = data_checks.load_tasks
    monkeypatch.setattr(data_checks, "load_tasks", from_hub)
    start(passes)
    for commit, is_reused in ((None, False), ("2" * 40, False), ("1" * 40, True)):
        file = data_check.DataCheckFile(config_of(), "train", commit and {commit_key("a/b"): commit})
        assert bool(file.read()) is is_reused


def test_a_file_of_the_user_stays(passes):
    Path("run").mkdir()
    KEPT.write_text("mine")
    start(passes)
    assert KEPT.read_text() == "mine"
