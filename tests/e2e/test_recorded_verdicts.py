"""A resume takes the verdicts of complete steps from the journal, so a grader that decides otherwise costs no step."""

from pathlib import Path

import pytest
from small_runs import metrics_of, rows_of, write_config
from whole_runs import megarl, train

pytestmark = [pytest.mark.processes, pytest.mark.full]
REWARD = """
import random

def compute_score(data_source, solution_str, ground_truth, extra_info):
    with open("calls", "a") as calls:
        calls.write(".")
    if random.SystemRandom().random() < 0.1:
        raise ConnectionError("the judge is busy")
    return {"score": random.SystemRandom().random(), "luck": random.SystemRandom().random()}
"""


def test_a_resume_grades_no_complete_step_again_and_learns_the_same(qwen2, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("moody.py").write_text(REWARD)
    data, rollout = {"train": "arithmetic", "max_prompt_tokens": 16}, {"max_response_tokens": 8}
    reward = {"name": "moody:compute_score", "grade_truncated": True}
    config = write_config(tmp_path, qwen2, 5, data=data, rollout=rollout, reward=reward)
    assert megarl("train", config, "run", "recipe=grpo", failpoint="rank 0 update 5").returncode == 1
    before, calls = metrics_of(Path("run")), len(Path("calls").read_text())
    samples = [rows_of(Path(f"run/samples/step_{step:06d}.jsonl")) for step in (1, 2, 3)]
    assert any(row["reward/error"] for row in before) and all("reward/extra/luck" in row for row in before)
    train(config, "run", "recipe=grpo", "--resume")
    assert metrics_of(Path("run"))[:4] == before
    assert len(Path("calls").read_text()) - calls == calls - 5 * 24 < 24  # those of the check at each start
    assert [rows_of(Path(f"run/samples/step_{step:06d}.jsonl")) for step in (1, 2, 3)] == samples
