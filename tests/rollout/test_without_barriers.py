"""A real run whose engines share a queue, and whose rounds have no barriers, trains on the samples of one that has."""

import pytest
from small_runs import rows_of, start, write_config

pytestmark = [pytest.mark.full, pytest.mark.processes]


def test_dynamic_sampling_without_barriers_has_the_same_samples_also_after_a_kill(tmp_path):
    config = write_config(tmp_path, "built-in", 3, recipe={"name": "dapo"}, optim={"lr": 1e-5})

    def train(name, *arguments, failpoint=""):
        process = start(config, tmp_path / name, "data.eval=null", *arguments, failpoint=failpoint)
        said = process.communicate(timeout=600)[1]
        assert bool(process.returncode) == bool(failpoint), said
        files = sorted(tmp_path.glob(f"{name}/samples/*"))
        return [[(row["prompt_id"], row["response"], row["reward"]) for row in rows_of(file)] for file in files]

    expected, queued = train("barriers"), ("rollout.load_balancing=queue", "rollout.max_sequences=6")
    assert len(expected) == 3 and all(len(step) > 6 * 4 for step in expected), "groups are replaced"
    train("queue", *queued, failpoint="rank 0 update 2")
    assert train("queue", *queued, "--resume") == expected
