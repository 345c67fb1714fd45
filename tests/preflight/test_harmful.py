"""Each harmful finding refuses or stops a run. Following its advice, or accepting it, lets the run go on."""

import ast
import json
import re
from dataclasses import dataclass, field
from pathlib import Path

import pytest

import megarl
from megarl.commands.api import launch
from megarl.config import load_config
from megarl.preflight import check_run
from megarl.runtime.harmful import Harmful
from megarl.runtime.log import Severity
from megarl.runtime.terminal import HarmfulFinding, accepting, findings_of, harmful, obeys_accept
from megarl.types import UserError

PAGE = Path(__file__).parents[2] / "docs/troubleshooting.md"
CONFIG = """
run: {dir: run, steps: 2, export: false}
model: {path: built-in}
data: {train: train.jsonl, max_prompt_tokens: 32}
schedule: {prompts_per_step: 4, samples_per_prompt: 2}
rollout: {max_response_tokens: 8}
"""


def jsonl(rows):
    return "".join(json.dumps(row) + "\n" for row in rows)


def sums(numbers=range(8), **columns):
    return [{"question": f"{n}+1=", "answer": str(n + 1), **columns} for n in numbers]


@dataclass(frozen=True)
class Case:
    """A mistake in a run of CONFIG. Its message must name each key that `fix` sets."""

    finding: Harmful | None  # None: a refusal that run.accept doesn't lift, since a key settles it
    words: str  # of the message
    overrides: list[str] = field(default_factory=list)
    files: dict[str, str] = field(default_factory=dict)  # by default, train.jsonl holds `sums()`
    fix: list[str] = field(default_factory=list)  # overrides that follow the advice
    fixed_files: dict[str, str] = field(default_factory=dict)  # edits that follow it
    during_run: bool = False  # the checks can't find it, so the test trains


CASES: dict[str, Case] = {
    # a model and its settings
    # data
    # rewards and custom functions
    # during a run
}


def parameters():
    for name, case in CASES.items():
        marks = [pytest.mark.processes, *[pytest.mark.full] * case.during_run]
        yield pytest.param(case, id=name, marks=marks)


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


@pytest.mark.parametrize("case", [*parameters()])
def test_a_harmful_finding_ends_with_its_advice_or_when_it_is_accepted(case, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write({"run.yaml": CONFIG, "train.jsonl": jsonl(sums())} | case.files)

    def start(*overrides, resume=False):
        if case.during_run:
            launch("run.yaml", [*case.overrides, *overrides], resume=resume)
        else:
            check_run(load_config("run.yaml", [*case.overrides, *overrides]), "train", resume)

    with pytest.raises(UserError, match=re.escape(case.words)) as refusal:
        start()
    message = str(refusal.value)
    assert "\n" not in message and all(override.partition("=")[0] in message for override in case.fix)
    accepted = re.findall(r"'(run\.accept=\[.*\])'", message)
    assert accepted == ([f"run.accept=[{case.finding}]"] if case.finding else [])
    if case.finding:
        start(*accepted, resume=case.during_run)
    assert case.fix or case.fixed_files
    write(case.fixed_files)
    start(*case.fix, "run.dir=fixed")


@pytest.mark.parametrize("finding", Harmful)
def test_every_harmful_finding_has_a_case_and_a_row_in_the_manual(finding):
    assert finding in {case.finding for case in CASES.values()}
    assert f"\n| `{finding}` |" in PAGE.read_text()


def test_the_manual_lists_no_other_finding():
    section = PAGE.read_text().partition("## Harmful findings")[2].partition("\n#")[0]
    assert {*re.findall(r"^\| `(\w+)` \|", section, re.MULTILINE)} <= {*Harmful}


def test_an_accepted_finding_holds_only_during_its_command():
    first, second, *_ = Harmful

    @obeys_accept
    def command(config, finding):
        harmful(finding, "it is wrong; fix it")

    config = load_config("quickstart", [f"run.accept=[{first}]"])
    (warning,) = findings_of(lambda: command(config, first))
    assert warning.severity is Severity.HARMFUL
    with pytest.raises(HarmfulFinding, match=re.escape(f"run.accept=[{','.join(sorted([first, second]))}]")):
        command(config=config, finding=second)
    with pytest.raises(HarmfulFinding):
        harmful(first, "it is wrong; fix it")
    with accepting([second]), pytest.raises(HarmfulFinding):
        command(config, second)


def test_no_message_spells_out_its_own_class():
    package = Path(megarl.__file__).parent
    spelled = [
        f"{file.relative_to(package)}:{node.lineno}"
        for file in package.rglob("*.py")
        for node in ast.walk(ast.parse(file.read_text()))
        if file != package / "runtime/log.py" and isinstance(node, ast.Constant) and isinstance(node.value, str)
        if re.match(r"(megarl: )?(warning|(reward )?alarm): ", node.value)
    ]
    assert not spelled
