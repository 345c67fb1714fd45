"""A run that trains with the code reward and a function written for TRL."""

import json
import subprocess
import sys

import pytest
from small_runs import rows_of, write_config

from megarl.commands.api import launch

pytestmark = [pytest.mark.processes, pytest.mark.full, pytest.mark.needs("bwrap")]

MODULE = """\
def logged(completions, completion_ids, level, trainer_state, log_metric, log_extra, **columns):
    if level[0] == 0 and trainer_state.global_step == 1:
        raise ValueError("no \\x1b[31mcolour :smile:")
    for name in ("global_step", "max_steps", "epoch"):
        log_metric(name, getattr(trainer_state, name))
    log_metric("group", len(completions))
    log_extra("tokens", map(len, completion_ids))
    return [0] * len(completions)
"""


def test_a_run_learns_from_programs_and_records_what_its_function_logs(qwen2, tmp_path):
    """The random model's two tokens pass if they are a Python program at all."""
    (tmp_path / "mine.py").write_text(MODULE)
    rows = [{"question": f"{i}+1=", "level": i, "tests": "assert __file__"} for i in range(4)]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    sections = {
        "data": {"train": "rows.jsonl", "answer_key": None, "max_prompt_tokens": 16},
        "schedule": {"prompts_per_step": 4, "samples_per_prompt": 8},
        "learner": {"world_size": 1},
        "rollout": {"max_response_tokens": 2},
        "reward": {"name": "code + 0.1 * mine:logged", "grade_truncated": True, "code": {"check_rows": 0}},
    }
    command = [
        sys.executable,
        "-m",
        "megarl",
        "train",
        str(write_config(tmp_path, qwen2, 2, **sections)),
        "run.dir=run",
    ]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=400)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
    for step, metrics in enumerate(rows_of(tmp_path / "run/metrics.jsonl")[-2:]):
        assert 0 < metrics["reward/part/code"] < 1 and metrics["optim/grad_norm"] > 0
        logged = [metrics[f"reward/extra/{name}"] for name in ("global_step", "max_steps", "epoch", "group")]
        assert logged == [step, 2, step, 8]
    samples = rows_of(tmp_path / "run/samples/step_000002.jsonl")
    failed = [sample for sample in samples if sample["status"] == "error"]
    assert len(failed) == 8 and all("mine:logged: ValueError (mine.py, line 3)" in one["reason"] for one in failed)
    assert all(sample["extra"]["tokens"] == sample["tokens"] for sample in samples if sample not in failed)
    assert "reward alarm: 8 error" in done.stdout and ":smile:" in done.stdout and "\x1b" not in done.stdout


def test_rows_that_an_empty_program_passes_are_never_sampled(qwen2, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = [{"question": f"{i}+1=", "tests": [{"input": "", "output": "1"}] if i % 4 else "assert 1"} for i in range(8)]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    sections = {
        "data": {"train": "rows.jsonl", "answer_key": None, "auto_format": False, "max_prompt_tokens": 16},
        "schedule": {"prompts_per_step": 4, "samples_per_prompt": 2},
        "rollout": {"max_response_tokens": 2},
        "reward": {"name": "code"},
    }
    launch(write_config(tmp_path, qwen2, 2, **sections), ["run.dir=run"])
    dropped = {row["row"] for row in rows_of(tmp_path / "run/unusable_rows.jsonl")}
    steps = [{row["prompt_id"] for row in rows_of(file)} for file in tmp_path.glob("run/samples/step_*.jsonl")]
    assert dropped == {"rows.jsonl:1", "rows.jsonl:5"}
    assert [len(prompts - dropped) for prompts in steps] == [4, 4]
