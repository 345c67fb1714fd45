"""run.keep_samples bounds the training samples in a run's folder."""

import pytest

from megarl.config import load_config
from megarl.monitoring.logger import RunLog
from megarl.types import Rollout


@pytest.mark.parametrize(("keep", "steps"), [("null", [1, 2, 3, 4]), ("2", [3, 4]), ("0", [])])
def test_only_the_samples_of_earlier_training_steps_are_deleted(keep, steps, tmp_path):
    config = load_config("quickstart", [f"run.dir={tmp_path}", f"run.keep_samples={keep}"])
    with RunLog(config, leads=True) as log:
        log.samples("eval", 0, [])
        (tmp_path / "samples/step_000001.notes").write_text("the user's")
        for step in range(1, 5):
            log.step(step, {"time/step": 1.0}, Rollout([]))
    expected = {"eval_000000.jsonl", "step_000001.notes", *(f"step_{step:06d}.jsonl" for step in steps)}
    assert {file.name for file in (tmp_path / "samples").iterdir()} == expected
