"""The study of examples/mawps: its data, its analysis, that both trainers do the same, and the published tables."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from safetensors.torch import load_file

from examples.mawps import problems, report, study
from examples.mawps.problems import Problem
from megarl.commands.api import launch
from megarl.data.generators import arithmetic
from megarl.run.metrics_file import read_metrics
from megarl.types import UserError

ROOT = Path(__file__).parents[2]
TINY = [
    *("model.path=built-in", "data.prompt_template={problem}", "data.max_prompt_tokens=16", "learner.lora.rank=4"),
    *('rollout.stop=["}"]', "rollout.max_response_tokens=10", "schedule.prompts_per_step=8", "run.export_every=1"),
]
SUMS = [Problem(row.question, float(row.answer)) for row in arithmetic.problems(0, 48, "train") if row.answer.isdigit()]


@pytest.fixture
def with_trl(request, monkeypatch):
    if not study.TRL.is_dir():
        (pytest.fail if request.config.getoption("require_programs") else pytest.skip)("needs TRL: make trl")
    monkeypatch.chdir(ROOT)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")


def write_rows(file, rows):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(file)


def test_copies_in_other_layouts_and_orders_give_the_same_problems(tmp_path):
    rows = [{"Body": f"Ann has {n} pens. ", "Question": "How many?", "Answer": float(n)} for n in range(6)]
    flat = [{"input": f"Ann has {n} pens. How many?", "target": n} for n in (5, 4, 3, 3, 2, 1, 0)]
    expected = problems.read("--svamp", write_rows(tmp_path / "svamp.jsonl", rows))
    assert len(expected) == 6 and problems.read("--mawps", write_rows(tmp_path / "flat.jsonl", flat)) == expected
    with pytest.raises(UserError, match="other.jsonl:1 has the columns text; use a copy with input, target; or"):
        problems.read("--mawps", write_rows(tmp_path / "other.jsonl", [{"text": "1"}]))


@pytest.mark.slow
def test_the_splits_of_a_hub_data_set_are_joined(hub):
    splits = {split: json.dumps({"question": f"{split}?", "result_float": 1.0}) for split in ("train", "test")}
    hub.push("datasets/someone/problems", {f"{split}.jsonl": row for split, row in splits.items()})
    assert sorted(problems.read("--mawps", "someone/problems:train+test")) == [("test?", 1), ("train?", 1)]


def test_training_keeps_short_one_step_problems_that_are_not_in_the_test_set():
    story = "A farmer keeps 12 hens and 4 ducks in the old red barn behind the house by the river."
    svamp = [Problem(f"{story} How many more hens are there?", 8)]
    kept = Problem("Ann shares 12 pens among 4 friends. How many does each get?", 3)
    dropped = [
        *svamp,
        Problem(f"{story} How many birds are there?", 16),
        Problem("Ann has 2 bags of 5 pens and loses 1. How many are left?", 9),
        Problem("Ann walks 1.5 miles and 2.5 miles. How far is that?", 4),
        Problem("It is a very long day. " * 7 + "What is 2 and 3?", 5),
    ]
    train, counts = problems.training_problems([kept, *dropped], svamp)
    assert train == [kept] and problems.equation(kept) == "12 / 4 = 3"
    assert counts == {"mawps": 6, "svamp": 1, "same_text": 1, "overlapping": 2, "train": 1}


def test_a_fixed_rule_takes_the_larger_number_first():
    rules = problems.fixed_rules([Problem("3 and 9", 6), Problem("8, 1 and 2", 6), Problem("only 6", 6)])
    assert (rules["first - second"], rules["first - last"]) == ([True, False, False], [True, True, False])
    assert rules["always 6"] == [True] * 3


def test_the_report_compares_the_seeds_that_both_trainers_have_finished(tmp_path):
    def store(trainer, seed, solved, minutes):
        correct = ["1" * count + "0" * (10 - count) for count in solved]
        run = {"steps": [1, 2], "cpu_seconds": [60 * minutes, 120 * minutes], "correct": correct}
        report.result_file(tmp_path, trainer, seed).write_text(json.dumps(run))

    baselines = {report.BEFORE: "0" * 10, report.PROMPTED: "11" + "0" * 8}
    (tmp_path / "baselines.json").write_text(json.dumps({"correct": baselines}))
    store("megarl", report.PILOT_SEED, (5, 2), 1)
    assert not report.pilot_passes(tmp_path) and "TRL" not in report.text(tmp_path)
    store("megarl", report.PILOT_SEED, (0, 3), 1)
    assert report.pilot_passes(tmp_path)
    for seed, final in ((1, 7), (2, 9), (3, 0)):
        store("megarl", seed, (4, final), 1)
    for seed in (1, 2):
        store("trl", seed, (2, 6), 4)
    text = report.text(tmp_path)
    assert "megarl minus TRL: +0.200 [" in text and "over megarl's: 4.00" in text
    assert "CPU minutes to an accuracy of 0.600: megarl 1.5, TRL 8.0." in text


@pytest.mark.processes
@pytest.mark.slow
def test_cpu_time_counts_descendants_that_have_ended(tmp_path):
    busy = "import time\nwhile time.process_time() < 1.5: pass"
    parent = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {busy!r}]); open(sys.argv[1], 'w')"
    (seconds,) = study.cpu_seconds_until(
        [sys.executable, "-c", parent, str(tmp_path / "done")], {}, [tmp_path / "done"]
    )
    assert seconds > 0.5


@pytest.mark.full
@pytest.mark.processes
def test_on_the_same_responses_both_trainers_end_with_the_same_adapter(with_trl, tmp_path):
    """With the usual epsilon, Adam turns the rounding of a tiny gradient into a full step."""
    problems.write(tmp_path / "train.jsonl", SUMS)
    settings = [*TINY, f"data.train={tmp_path}/train.jsonl", "run.steps=3", "optim.eps=1e-3", "optim.grad_clip=0.05"]
    ours = launch(study.CONFIG, [*settings, f"run.dir={tmp_path}/megarl"])
    assert all(row["optim/grad_norm"] > 0.05 for row in ours.metrics) and ours.metrics[0]["reward/truncated"] > 0
    replay = [sys.executable, Path(__file__).with_name("mawps_replay.py"), ours.folder, study.CONFIG]
    paths = os.pathsep.join([str(study.TRL), str(ROOT), os.environ.get("PYTHONPATH", "")])
    subprocess.run([*replay, *settings, f"run.dir={tmp_path}/trl"], env=os.environ | {"PYTHONPATH": paths}, check=True)
    pass_rates = [[row["reward/pass_rate"] for row in rows] for rows in (read_metrics(tmp_path / "trl"), ours.metrics)]
    assert pass_rates[0] == pytest.approx(pass_rates[1])
    start, expected, trained = (
        load_file(tmp_path / f"{trainer}/exports/step_{step:06d}/{folder}/adapter_model.safetensors")
        for trainer, step, folder in (("megarl", 1, "adapter"), ("megarl", 3, "adapter"), ("trl", 3, "hf"))
    )
    assert trained.keys() == expected.keys()
    errors = [(trained[name] - weight).norm() / (weight - start[name]).norm() for name, weight in expected.items()]
    print(f"largest difference of a matrix, relative to its change: {max(errors):.1e}")
    assert max(errors) < 1e-3


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.fresh
@pytest.mark.parametrize("trainer", report.TRAINERS)
def test_a_run_stores_its_result_and_is_not_repeated(with_trl, tmp_path, trainer):
    tiny = study.Study(SUMS, SUMS[:8], tmp_path / "results", [*TINY, f"run.dir={tmp_path}/runs", "run.steps=1"])
    tiny.run(trainer, 1)
    result = json.loads((file := report.result_file(tiny.results, trainer, 1)).read_text())
    assert result["steps"] == [1] and result["cpu_seconds"][0] > 0 and 0 < result["pass_rate"][0] < 1
    assert len(result["correct"][0]) == 8 and "1" in result["correct"][0]
    file.write_text("kept")
    tiny.run(trainer, 1)
    assert file.read_text() == "kept"


def test_the_published_tables_follow_from_the_stored_runs():
    assert report.text() in (ROOT / "docs/results/learning.md").read_text()
