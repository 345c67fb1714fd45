"""Whole runs on a disk that is slow, hung or full: the first costs nothing, and the others are named in time."""

import json
import time

import pytest
import slow_disk
from small_runs import metrics_of, rows_of, write_config
from whole_runs import megarl

from megarl.commands.prove_resume import _digests
from megarl.commands.report.status import read_status
from megarl.models.storage.find_checkpoint import complete_checkpoints, latest_checkpoint, step_of

pytestmark = [pytest.mark.processes, pytest.mark.slow]
ALWAYS = ("run.checkpoint_every=0", "run.checkpoint_minutes=1e-9")
STALL_SECONDS = 5


@pytest.fixture
def sft(qwen2, tmp_path):
    rows = ({"question": f"{i}+1=", "answer": f"{i + 1}"} for i in range(60))
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    config = write_config(tmp_path, qwen2, 8, data={"train": str(tmp_path / "rows.jsonl"), "max_prompt_tokens": 16})

    def run(name, *settings, disk="", status=0, failpoint="", **variables):
        variables |= {"MEGARL_TEST_HOOK": slow_disk.__file__, slow_disk.VARIABLE: disk}
        done = megarl("sft", config, tmp_path / name, *settings, variables=variables, failpoint=failpoint)
        assert done.returncode == status, done.stdout[-2000:] + done.stderr[-4000:]
        return done.stdout + done.stderr

    return run


def saved(run):
    return [*map(step_of, complete_checkpoints(run / "checkpoints"))]


@pytest.mark.parametrize(
    "settings",
    [
        ["learner.world_size=1"],
        pytest.param(["learner.world_size=2", "run.checkpoint_format=dp_reshardable"], marks=pytest.mark.full),
        pytest.param(["learner.world_size=2", "model.precision=bf16"], marks=pytest.mark.full),
    ],
)
def test_a_write_overlaps_many_steps_and_holds_the_state_of_its_own(sft, tmp_path, settings):
    rank = int(settings[0][-1]) - 1
    sft("run", *settings, *ALWAYS, "run.keep_checkpoints=9", disk=f"{rank} held_until 6")
    assert saved(tmp_path / "run")[0] == 1 and min(saved(tmp_path / "run")[1:]) >= 6
    whole, weights = metrics_of(tmp_path / "run"), _digests(tmp_path / "run")
    (tmp_path / "run/checkpoints/LATEST").write_text("step_000001")
    assert "resuming from" in sft("run", *settings, "--resume")
    assert metrics_of(tmp_path / "run") == whole and _digests(tmp_path / "run") == weights


@pytest.mark.full
def test_a_kill_during_a_long_write_resumes_from_the_checkpoint_before(sft, tmp_path):
    sft("whole")
    sft("run", "run.steps=2")
    sft("run", *ALWAYS, "--resume", disk="0 held_until 99", failpoint="rank 0 update 5", status=1)
    assert len(metrics_of(tmp_path / "run")) == 6 and saved(tmp_path / "run") == [2]
    sft("run", "--resume")
    assert _digests(tmp_path / "run") == _digests(tmp_path / "whole") and not [*tmp_path.rglob("*.partial")]
    status = read_status(tmp_path / "run")
    assert [(one.after_step, one.from_step) for one in status.restarts] == [(2, 2), (6, 2)] and 0 < status.goodput < 1
    assert status.restarts[0].cause == "finished" and "rank 0 was killed" in status.restarts[1].cause


@pytest.mark.full
def test_a_rank_that_flushes_or_loads_for_longer_than_the_stall_limit_is_not_stopped(sft, tmp_path):
    settings = (
        "learner.world_size=2",
        "run.checkpoint_format=dp_reshardable",
        f"run.stall_minutes={STALL_SECONDS / 60}",
    )
    sft("sized", *settings[:2], "run.steps=1")
    size = sum(file.stat().st_size for file in latest_checkpoint(tmp_path / "sized/checkpoints").glob("__1_*"))
    rate = size // (4 * STALL_SECONDS)
    sft("run", *settings, "run.steps=1", disk=f"1 flushes {rate}")
    sft("run", *settings, "run.steps=2", "--resume", disk=f"1 reads {2 * rate}")
    assert saved(tmp_path / "run") == [1, 2]


@pytest.mark.full
def test_a_write_that_hangs_ends_the_run_although_its_steps_go_on(sft, tmp_path):
    settings = (*ALWAYS, "run.steps=1000000", f"run.stall_minutes={STALL_SECONDS / 60}")
    assert "saving made no progress" in sft("run", *settings, disk="0 held_until 1000000", status=1)
    assert len(metrics_of(tmp_path / "run")) > 2


def test_a_disk_without_room_for_a_checkpoint_is_refused_before_the_first_step(sft, tmp_path):
    said = sft("run", "learner.world_size=1", disk="0 free 100000", status=2)
    assert "0 MiB left, and a checkpoint takes" in said and not rows_of(tmp_path / "run/metrics.jsonl")


@pytest.mark.full
def test_under_a_time_limit_a_slow_disk_is_measured_and_the_first_save_begins_in_time(sft, tmp_path):
    sft("sized", "run.steps=1", "learner.world_size=1")
    size = sum(file.stat().st_size for file in latest_checkpoint(tmp_path / "sized/checkpoints").glob("__*"))
    for name, disk, status, steps in (("quick", "", 0, [8]), ("slow", f"0 flushes {size // 20}", 75, [1])):
        end = str(int(time.time()) + 70)  # 30 s are for the exit
        sft(name, "learner.world_size=1", disk=disk, status=status, SLURM_JOB_END_TIME=end)
        assert saved(tmp_path / name) == steps and not [*tmp_path.rglob("*.partial")]
