"""A study from an empty cache to its report, against a stand-in for the hub."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from folders import finish, write_config
from published_models import shrunk_qwen
from stand_in_hub import lines

from megarl.config.shipped import BUILT_IN_MODEL
from megarl.models.storage.find_model import find_model
from megarl.run.resume import check_run_folder, run_folder
from megarl.runtime.storage.formats.inputs import stamped
from megarl.study import runner
from megarl.study.config import load_study
from megarl.study.pruning import drop_optimizer
from megarl.study.records import Outcome
from megarl.study.study import study
from megarl.types import UserError

ROOT = Path(__file__).parents[2]
OLYMPIAD = """---
configs:
- {config_name: OE_TO_maths_en_COMP, data_files: en.jsonl}
- {config_name: cn, data_files: cn.jsonl}
---
"""
SMALL = """run.steps=2 model.precision=fp32 learner.world_size=1 learner.tensor_model_parallel_size=1 rollout.engines=1
    rollout.max_response_tokens=24 data.max_prompt_tokens=256 eval.samples_per_prompt=4 schedule.prompts_per_step=4
    schedule.minibatch_prompts=2 study.overrides.ppo.learner.tensor_model_parallel_size=1"""


def sums(count, problem="question", **columns):
    return lines(*({problem: f"What is {n} - {n - 7}?", **(columns or {"answer": "7"})} for n in range(count)))


@pytest.mark.slow
def test_all_rows_have_the_data_that_the_first_had_and_it_is_fetched_before_the_weights(tmp_path, hub, monkeypatch):
    def run(row, lock, progress):
        with run_folder(row.config, "train", resume=True):
            finish(row, 0.5)
        hub.push("datasets/lab/sums", {"test.jsonl": sums(3)})
        return Outcome(True, 60.0), 0

    monkeypatch.setattr(runner, "_run", run)
    monkeypatch.setattr(runner, "check_run", lambda *_, **__: None)
    monkeypatch.setattr("megarl.study.report.write_plots", lambda *_: [])
    hub.push("models/lab/tiny", BUILT_IN_MODEL)
    file, settings = write_config(tmp_path, model="lab/tiny"), ["data.eval=lab/sums", "data.train_limit=8"]
    with pytest.raises(UserError, match="^data.eval=lab/sums: no such file, and no such data set on the hub"):
        study(file, None, settings, report_only=False)
    assert not any("safetensors" in request for request in hub.requests)
    first = hub.push("datasets/lab/sums", {"test.jsonl": sums(2)})
    for seeds in ("[0]", "[0, 1]"):
        study(file, None, [*settings, f"study.seeds={seeds}"], report_only=False)
    records = [json.loads(one.read_text()) for one in tmp_path.glob("study/*/*/inputs.json")]
    assert len(records) == 6 and {record["data.eval/sums"].partition(",")[0] for record in records} == {"2 problems"}
    assert f"The data comes from the hub: `lab/sums@{first}`." in (report := tmp_path / "study/report.md").read_text()

    changed = tmp_path / "study/grpo/seed_1/inputs.json"
    changed.write_text(changed.read_text().replace("2 problems", "3 problems"))
    study(file, None, settings, report_only=True)
    assert "**Not comparable:** raft seed 0 and grpo seed 1 had different data.eval/sums." in report.read_text()


@pytest.mark.parametrize(
    "kept_for",
    [
        None,
        "study.drop_optimizer=false",
        "run.keep_every=4",
        "unfinished",
        "no export",
        "continued",
        "an earlier release",
    ],
)
def test_only_the_checkpoints_of_a_finished_and_exported_row_are_dropped(tmp_path, kept_for):
    settings = ["study.drop_optimizer=true", *[kept_for] * ("=" in str(kept_for))]
    chosen = load_study(write_config(tmp_path), overrides=settings)
    finish(row := chosen.rows[0], 0.5)
    names = ["metadata.json", ".metadata", "state.json", "__0_0.distcp", "critic/__0_0.distcp", "hf/config.json"]
    files = {f"checkpoints/step_000008/{name}": "{}" for name in [*names, "notes.txt"]}
    files |= {
        "checkpoints/step_000008/files.json": json.dumps(dict.fromkeys(names)),
        "checkpoints/LATEST": "step_000008",
    }
    files |= {"checkpoints/step_000999/state.json": "{}"} if kept_for == "continued" else {}
    for name, text in (files | ({} if kept_for == "no export" else {"hf/config.json": "{}"})).items():
        (row.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (row.folder / name).write_text(text)
    if kept_for != "an earlier release":
        (row.folder / "inputs.json").write_text(json.dumps(stamped({"command": "train"})))
    if kept_for == "unfinished":
        (row.folder / "row.json").unlink()
    drop_optimizer(chosen, row)
    left = {name for name in files if (row.folder / name).exists()}
    assert left == (files.keys() if kept_for else {"checkpoints/step_000008/notes.txt"})
    assert kept_for or find_model(str(row.folder)) == row.folder / "hf"
    if not kept_for:
        with pytest.raises(UserError, match="has a trained model but no checkpoint"):
            check_run_folder(row.config, "train", resume=True)


@pytest.mark.processes
@pytest.mark.full
@pytest.mark.fresh
def test_the_papers_study_from_an_empty_cache_to_the_report_and_another_one_offline(tmp_path, hub):
    def megarl(*arguments):
        command = [sys.executable, "-m", "megarl.cli", *arguments]
        variables = os.environ | {"PYTHONPATH": os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])}
        done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=1500)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    commit = hub.push("models/Qwen/Qwen2.5-Math-7B", shrunk_qwen(tmp_path / "published", "qwen2_5_math_7b"))
    hub.push("datasets/ScaleML-RLHF/numina_math", {"train.jsonl": sums(12, "problem")})
    hub.push("datasets/HuggingFaceH4/MATH-500", {"test.jsonl": sums(4, "problem")})
    hub.push("datasets/math-ai/minervamath", {"test.jsonl": sums(3)})
    problems = {"en.jsonl": sums(2, final_answer=["$7$"]), "cn.jsonl": sums(1, final_answer=["8"])}
    hub.push("datasets/Hothan/OlympiadBench", {"README.md": OLYMPIAD, **problems})

    said, folder = megarl("study", "study_paper", *SMALL.split()).splitlines(), tmp_path / "runs/study_paper"
    assert "GPU-hours on H100s" in said[2] and sum("  finished  " in line for line in said) == 7
    downloads = [request for request in hub.requests if request.startswith("GET") and "/resolve/" in request]
    assert downloads[-1].endswith("/model.safetensors") and len(downloads) == len(set(downloads))
    table = json.loads((folder / "results.json").read_text())["beside_the_paper"]
    assert len(table) == 8 and all({"verl_math_verify", "math", "paper v2"} <= of.keys() for of in table.values())
    assert table["(start)"]["verl_math_verify"][-1] > 0 == table["(start)"]["math"][-1]  # it writes no boxes
    report = (folder / "report.md").read_text()
    assert f"`Qwen/Qwen2.5-Math-7B@{commit}`" in report and "on 4 / 3 / 2 problems" in report
    for row in folder.glob("*/seed_0"):
        steps = [*map(json.loads, (row / "metrics.jsonl").read_text().splitlines())]
        assert [of["step"] for of in steps] == [0, 1, 2] and sum(of.get("samples/kept", 0) for of in steps) > 0
        assert (row / "hf/model.safetensors").is_file() and not (row / "checkpoints").exists()
    assert "grpo" in megarl("status", str(folder / "grpo/seed_0"))

    hub.offline()
    hub.requests.clear()
    second = ["study.dir=runs/second", "study.recipes=[grpo]"]
    assert "now runs without the hub" in megarl("study", "study_paper", "--prepare", *second)  # at its full size
    megarl("study", "study_paper", *SMALL.split(), *second)
    again = json.loads((tmp_path / "runs/second/results.json").read_text())["beside_the_paper"]
    assert again["grpo"] == table["grpo"] and not hub.requests
