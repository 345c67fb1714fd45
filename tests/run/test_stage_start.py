"""A stage's first evaluation has the step that the stage starts from, but it is no training step and no checkpoint."""

import json
from types import SimpleNamespace

import pytest

from megarl.commands.report.status import read_status
from megarl.config import dump_config, load_config
from megarl.loop.checkpoint_schedule import CheckpointSchedule
from megarl.run.metrics_file import trained_steps

START = {"step": 4, "eval/prompts": 8, "eval/avg@8": 0.9}
STEP = {"step": 5, "time/step": 1.0, "eval/prompts": 8, "eval/avg@8": 0.5}


@pytest.mark.parametrize("first", [[], [START], [START | {"step": 0}], [{"step": 4, "validation/loss": 1.0}]])
def test_only_training_steps_count(first):
    assert trained_steps([*first, STEP]) == [STEP] and trained_steps(first) == []


def test_a_stage_that_is_stopped_before_its_first_step_is_not_dead(tmp_path):
    (tmp_path / "config.yaml").write_text(dump_config(load_config("quickstart", [f"run.dir={tmp_path}"])))
    (tmp_path / "metrics.jsonl").write_text(json.dumps(START) + "\n")
    (tmp_path / "STOP").touch()
    status = read_status(tmp_path)
    assert (status.state, status.seconds_since_step, status.evaluations[0]["step"]) == ("stopped", None, 4)


def test_a_stage_saves_its_best_step_although_it_began_better(tmp_path):
    config = load_config("quickstart", [f"run.dir={tmp_path}", "run.keep_best=eval/avg@8"])
    mesh, store = SimpleNamespace(rank=0, broadcast=lambda value: value), SimpleNamespace(folder=tmp_path)
    schedule = CheckpointSchedule(config.run, mesh, store, start=4, is_resumed=False)
    assert schedule.is_best(5, STEP, SimpleNamespace(recorded=lambda: [START]))
