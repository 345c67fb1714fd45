"""Commands answer at once, and a mistake in a notebook raises there."""

import io
import json
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from megarl import cli
from megarl.commands.init import write_config
from megarl.config import load_config, parse_config
from megarl.loop.preflight import check_run
from megarl.runtime.messages.console import PlainConsole
from megarl.types import UserError

RELEASE = Path(__file__).parents[1] / "compat/releases/7fd5525d.tar.xz"
SUMS = [(f"{n}+7=", str(n + 7)) for n in range(10, 42)]
VALUES = {"model": {"path": "built-in"}, "data": {"train": "arithmetic"}}


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.processes
@pytest.mark.fresh
@pytest.mark.parametrize(
    ("arguments", "status", "said"),
    [
        ("--help", 0, "examples:"),
        ("plan --help", 0, "rtx4090"),
        ("--version", 0, "commit"),
        ("status run", 0, "step_000003"),
        ("recipes grpo", 0, "group_std"),
        *((f"{command} quickstart run.stepz=1", 2, "did you mean steps?") for command in ("train", "eval", "plan")),
    ],
)
def test_a_quick_answer_imports_no_torch(arguments, status, said):
    with tarfile.open(RELEASE) as archive:
        archive.extractall(filter="data")
    command = [sys.executable, "-X", "importtime", "-m", "megarl", *arguments.split()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    imported = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines() if line.startswith("import time")}
    assert done.returncode == status and said in done.stdout + done.stderr
    assert "megarl" in imported and not {"torch", "transformers"} & imported


@pytest.mark.processes
@pytest.mark.fresh
def test_a_run_says_what_it_does_before_torch_loads_and_that_doctor_explains_a_broken_one(tmp_path, monkeypatch):
    (tmp_path / "broken").mkdir()
    (tmp_path / "broken/torch.py").write_text("raise OSError('libtorch.so is missing')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "broken"), prepend=":")
    done = subprocess.run([sys.executable, "-m", "megarl", "train", "quickstart"], capture_output=True, text=True)
    assert done.stdout == "megarl train: loading libraries, then checking the model and the data\n"
    assert done.stderr == "megarl: error: libtorch.so is missing; `megarl doctor` says what is wrong here\n"


def test_a_mistake_raises_in_the_caller_of_main(capsys, monkeypatch):
    monkeypatch.setattr(cli, "_work_alone", lambda: None)
    monkeypatch.delenv("RANK", raising=False)
    with pytest.raises(SystemExit, match="2"):
        cli.main(["status", "typo"])
    assert capsys.readouterr().err.startswith("megarl: error: typo")


def test_a_config_takes_paths_and_says_that_functions_and_rows_need_files():
    paths = {"run": {"dir": Path("out")}, "data": {"train": [Path("a.jsonl")], "eval": Path("b.jsonl")}}
    config = parse_config(VALUES | paths)
    assert (config.run.dir, config.data.train, config.data.eval) == ("out", ["a.jsonl"], "b.jsonl")
    with pytest.raises(UserError, match="^reward.name is a function, .*name it as module:function$"):
        parse_config(VALUES | {"reward": {"name": lambda response: 1.0}})
    with pytest.raises(UserError, match="^data.train holds rows, .*write them to a file"):
        parse_config(VALUES | {"data": {"train": [{"question": "1+1=", "answer": "2"}]}})


def test_a_kernels_variables_do_not_make_a_pipe_a_terminal(monkeypatch):
    monkeypatch.setenv("FORCE_COLOR", "1")
    assert not PlainConsole(file=io.StringIO()).is_terminal


def initialised(model, rows, **options):
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    said = write_config(str(model), "rows.jsonl", Path("mine.yaml"), gpus=0, **options)
    return load_config("mine.yaml"), said


@pytest.mark.slow
def test_init_writes_a_config_that_the_built_in_model_can_train_with():
    config, _ = initialised("built-in", [{"question": question, "answer": answer} for question, answer in SUMS])
    assert config.data.prompt_template == "{problem}" and config.recipe.name == "grpo"
    assert config.run.checkpoint_minutes == 30
    assert len(check_run(config, "train", resume=False).problems["train"]) == len(SUMS)


def test_init_takes_conversations_that_end_with_the_answer(qwen2):
    rows = [{"messages": [{"role": "user", "content": q}, {"role": "assistant", "content": a}]} for q, a in SUMS]
    config, said = initialised(qwen2, rows, job="train")
    assert config.data.prompt_key == config.data.answer_key == "messages" and "ends with '17'" in said


@pytest.mark.slow
@pytest.mark.processes
def test_init_takes_prompts_alone_and_asks_for_a_reward():
    config, said = initialised("built-in", [{"prompt": question} for question, _ in SUMS])
    assert config.data.answer_key is None and "write the function in reward.name" in said
    Path("my_reward.py").write_text("def score(response, answer):\n    return float(len(response) % 2)\n")
    assert len(check_run(config, "train", resume=False).problems["train"]) == len(SUMS)
