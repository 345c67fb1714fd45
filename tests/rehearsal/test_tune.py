"""megarl rehearse --tune on CPUs, where only rollout.max_sequences can change."""

import re

import pytest
from planted_speeds import planted
from whole_runs import megarl

pytestmark = [pytest.mark.processes, pytest.mark.full]
WIDE = "--tune schedule.prompts_per_step=65 rollout.max_sequences=64 rollout.max_response_tokens=20"
ONE_RANK = "learner.world_size=1 learner.tensor_model_parallel_size=1"


def tune(folder, effects, settings="", step_seconds=0.02):
    variables = planted(effects, step_seconds)
    done = megarl("rehearse", "quickstart", folder / "run", *f"{WIDE} {settings}".split(), variables=variables)
    assert not any(folder.iterdir())
    return done.returncode, done.stdout + done.stderr


def test_two_ranks_outlive_an_engine_that_dies_and_measure_the_next_setting(tmp_path):
    status, said = tune(tmp_path, "max_num_seqs=512:death max_num_seqs=1024:fast")
    assert status == 0, said
    assert re.search(r"^512 sequences: dropped: .*exited with 9", said, re.MULTILINE), said
    assert "up to 20 of their 20 tokens" in said and "times as fast:\nrollout.max_sequences=1024\n" in said


def test_a_slower_setting_is_dropped_with_its_speed(tmp_path):
    settings = f"{ONE_RANK} rollout.max_sequences=1000 rollout.placement=disaggregated"
    status, said = tune(tmp_path, "max_num_seqs=1024:slow", settings, step_seconds=0.1)
    assert status == 0 and re.search(r"^1,024 sequences: .*; dropped: 0\.\d\d times as fast", said, re.MULTILINE), said
    assert "distribution: the config as it is." in said


def test_the_time_limit_ends_a_rollout_that_would_take_hours(tmp_path):
    status, said = tune(tmp_path, "", f"{ONE_RANK} --minutes 0.3", step_seconds=200)
    assert status and said.count("dropped: the time is up (--minutes)") == 3, said
    assert "nothing could be measured" in said
