"""A refusal has all findings, and the cheap ones come before any library is loaded."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from megarl.config import load_config
from megarl.loop.preflight import check_run
from megarl.loop.preflight.returns import always_returns_number
from megarl.run.early_checks import check_early
from megarl.runtime.messages.terminal import HarmfulFinding, findings_of
from megarl.types import UserError

ROWS = [{"question": f"{n}+1=" + "0" * 40 * (n > 8), "answer": str(n + 1), "context": "1 2"} for n in range(12)]
RUN = ["data.train=rows.jsonl", "data.eval=test.jsonl", "data.max_prompt_tokens=16", "schedule.prompts_per_step=2"]
RUN += ["schedule.minibatch_prompts=2"]


@pytest.fixture(autouse=True)
def rows(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, members in (("rows", ROWS), ("test", ROWS[:3])):
        Path(f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in members))


def test_all_harmful_findings_come_at_once_and_accepting_them_brings_no_row_back():
    with pytest.raises(HarmfulFinding) as refusal:
        check_run(load_config("quickstart", RUN), "train", resume=False)
    accept = str(refusal.value).splitlines()[-1].split("'")[1]
    assert accept == "run.accept=[dropped_prompts,evaluation_overlap,incomplete_prompts]"
    checked = check_run(load_config("quickstart", [*RUN, accept]), "train", resume=False)
    assert checked.data.selections["train"].kept.total() == 6


@pytest.mark.processes
def test_errors_of_independent_checks_come_with_the_harmful_findings():
    with pytest.raises(UserError, match=r"(?s)reward.python=missing.*evaluation_overlap.*dropped_prompts"):
        check_run(load_config("quickstart", [*RUN, "reward.name=a:b", "reward.python=missing"]), "train", resume=False)


@pytest.mark.processes
def test_missing_files_and_wrong_settings_are_refused_together_without_torch():
    program = "import sys, megarl.cli\ntry: megarl.cli.main(sys.argv[1:])\nfinally: print('torch' in sys.modules)"
    arguments = ["sft", "quickstart", "model.path=./none", "data.train=[gsm8k, none.jsonl]"]
    done = subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (2, "False\n")
    assert [line.split()[2].partition("=")[0] for line in done.stderr.splitlines()] == [
        "data.train",
        "model.path",
        "data.train",
    ]


def test_an_early_harmful_finding_is_shown_and_lets_the_other_checks_run(capsys):
    config = load_config("quickstart", ["tasks={a: {reward: {name: math}}}", "reward.name=math+0.1*format"])
    assert check_early(config, "train")
    assert "the run will be refused, after the other checks: reward.name: no task inherits" in capsys.readouterr().err
    assert findings_of(lambda: check_early(load_config("quickstart"), "train")) == []


@pytest.mark.parametrize(
    ("code", "is_number"),
    [
        ("def f(e): return float(e)", True),
        ("async def f(e):\n def g(): return\n if e: return 0\n return 1 if e else e.a > 2", True),
        ("def f(e) -> float: return e.score", True),
        ("def f(e):\n if e: return 1.0", False),
        ("def f(e):\n if e: return\n return 1", False),
        ("def f(e): return -1 if e else None", False),
        ("def f(e): return e.score", False),
        ("@wrap\ndef f(e): return 1", False),
    ],
)
def test_only_the_source_shows_that_an_environment_always_gives_a_score(code, is_number):
    Path("game.py").write_text(code)
    assert always_returns_number("game:f") == is_number
