"""When a run stops: on a file, on SIGTERM, and by what still fits into its Slurm job."""

import os
import re
import signal
import time

import pytest
import torch

from megarl.config.run import RunConfig
from megarl.loop.checkpoint_schedule import warn_of_far_checkpoint
from megarl.run.stopping import SAVING, Interrupted, Reason, Stop, Stopped, calm_while_stopping, job_end, write_seconds
from megarl.runtime.messages.log import ADVICE, alarm, forget_messages, reworded
from megarl.runtime.storage.io_errors import StorageError
from megarl.types import GuardError

pytestmark = pytest.mark.processes
STEP = {"time/step": 1000.0, "time/rollout": 600.0}


class Ranks:
    """Rank 0, and another rank with a reason of its own."""

    rank, other = 0, Reason.NONE

    def max(self, values):
        return torch.maximum(values, torch.tensor([int(self.other)]))


@pytest.fixture
def stop_with(tmp_path, monkeypatch):
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)

    def make(seconds_left, ranks=None):
        monkeypatch.setenv("SLURM_JOB_END_TIME", str(int(time.time() + seconds_left)))
        return Stop(tmp_path, tmp_path / "model", ranks or Ranks())

    return make


def write_checkpoint(run, seconds):
    folder = run / "checkpoints/step_000001"
    folder.mkdir(parents=True)
    for name, when in (("state.json", 0), ("__0_0.distcp", 1), ("__1_0.distcp", seconds), (".metadata", 5000)):
        (folder / name).write_text("{}")
        os.utime(folder / name, (10_000 + when,) * 2)


def squeue(tmp_path, monkeypatch, script):
    (tmp_path / "squeue").write_text(f"#!/bin/sh\n{script}\n")
    (tmp_path / "squeue").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("SLURM_JOB_ID", "7")


@pytest.mark.parametrize(("left", "save", "stops"), [(1500, 0, False), (1100, 0, True), (1500, 200, True)])
def test_a_step_starts_only_if_it_and_a_save_fit_the_job(stop_with, tmp_path, left, save, stops):
    write_checkpoint(tmp_path, save + 1)
    assert write_seconds(tmp_path / "checkpoints") == save + 1
    stop = stop_with(left)
    assert stop.after_step(STEP, last=False) is stops
    if stops:
        with pytest.raises(Stopped) as stopped:
            stop.exit()
        assert stopped.value.status == 75 and "time limit after step 3" in stop.message(3)


@pytest.mark.parametrize(
    ("write", "writing", "stops"),
    [(3000, None, False), (4500, None, True), (3000, 100, True), (3000, 2900, False), (100, 5000, True)],
)
def test_a_measured_write_is_reserved_whole_and_behind_the_one_under_way(stop_with, write, writing, stops):
    assert stop_with(10_000).after_step(STEP, False, write, writing) is stops


def test_before_the_first_save_its_time_is_guessed_from_the_model(stop_with, tmp_path):
    (tmp_path / "model").mkdir()
    with (tmp_path / "model/model.safetensors").open("wb") as sparse:
        sparse.truncate(15 * 10**9)
    assert stop_with(1500).after_step(STEP, last=False)


def test_a_long_rollout_is_given_up_when_only_the_update_and_a_save_would_fit(stop_with, monkeypatch):
    stop, began = stop_with(1500), time.time()
    assert not stop.after_step(STEP, last=False)
    for passed, expected in ((800, False), (1100, True)):
        monkeypatch.setattr(time, "time", lambda passed=passed: began + passed)
        assert stop.now() is expected


def test_a_job_that_has_made_no_step_is_not_stopped_to_be_requeued(stop_with):
    assert not stop_with(1).now()


def test_an_extended_time_limit_is_used(stop_with, tmp_path, monkeypatch):
    stop = stop_with(100)
    squeue(tmp_path, monkeypatch, f"echo {int(time.time()) + 5000}")
    assert not stop.after_step(STEP, last=False)


@pytest.mark.parametrize(("answer", "expected"), [("echo 9000", 9000), ("echo NONE", "inf"), ("exit 1", "inf")])
def test_an_older_slurm_is_asked_for_the_end_of_this_array_task(tmp_path, monkeypatch, answer, expected):
    squeue(tmp_path, monkeypatch, f'[ "$2" = --jobs=7_2 ] && {answer}')
    monkeypatch.delenv("SLURM_JOB_END_TIME", raising=False)
    monkeypatch.setenv("SLURM_ARRAY_JOB_ID", "7")
    monkeypatch.setenv("SLURM_ARRAY_TASK_ID", "2")
    assert job_end() == float(expected)


@pytest.mark.parametrize("name", ["STOP", "the study's"])
def test_a_file_lets_the_step_finish_and_ends_the_run_for_good(stop_with, tmp_path, monkeypatch, name):
    monkeypatch.setenv("MEGARL_STOP_FILES", str(tmp_path / "the study's"))
    stop = stop_with(10**6)
    (tmp_path / name).touch()
    assert not stop.now() and not stop.after_step(STEP, last=True) and stop.after_step(STEP, last=False)
    assert str(tmp_path / name) in stop.message(1)
    stop.exit()


@pytest.mark.parametrize(
    ("settings", "away"),
    [
        ({}, "8 h 00 min"),  # 48 steps of 10 minutes
        ({"checkpoint_every": 27}, "4 h 10 min"),
        ({"checkpoint_every": 26}, None),
        ({"checkpoint_every": 0}, "16 h 20 min"),
        ({"keep_every": 10}, None),
        ({"steps": 20}, None),
        ({"checkpoint_minutes": 300}, "5 h 00 min"),
        ({"checkpoint_minutes": 30}, None),  # as advised
    ],
)
def test_a_checkpoint_that_is_over_four_hours_away_is_announced_once(settings, away, capsys):
    forget_messages()
    for done in (2, 3):
        warn_of_far_checkpoint(
            RunConfig(**{"checkpoint_minutes": 0} | settings), done, {"time/step": 2000.0, "time/evaluate": 1400.0}
        )
    assert re.findall("checkpoint is (.*) away", capsys.readouterr().err) == ([away] if away else [])


@pytest.fixture
def ctrl_c():
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # tests in the background ignore it
    yield lambda: signal.raise_signal(signal.SIGINT)
    signal.signal(signal.SIGINT, before)


def test_the_first_ctrl_c_saves_and_says_that_the_second_quits(stop_with, ctrl_c, capsys):
    with stop_with(10**6) as stop:
        stop.catch_sigterm()
        ctrl_c()
        assert (
            stop.now() and stop.message(3) == "stopped by Ctrl-C after step 3, which is saved; continue with --resume"
        )
        said, deadline = "", time.monotonic() + 10
        while SAVING not in (said := said + capsys.readouterr().err):
            assert time.monotonic() < deadline
            time.sleep(0.01)
        with pytest.raises(KeyboardInterrupt):
            ctrl_c()
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    with pytest.raises(Interrupted):
        stop.exit(3)
    with stop_with(10**6) as stop:
        assert not stop.now()


def test_an_ignored_ctrl_c_stays_ignored(stop_with, ctrl_c):
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    with stop_with(10**6) as stop:
        stop.catch_sigterm()
        ctrl_c()
        assert not stop.now()


def test_sigterm_to_any_rank_stops_all_at_once(stop_with):
    before, ranks = signal.getsignal(signal.SIGTERM), Ranks()
    with stop_with(10**6) as stop:
        stop.catch_sigterm()
        assert not stop.now()
        signal.raise_signal(signal.SIGTERM)
        assert stop.now() and stop.reason is Reason.SIGTERM
    assert signal.getsignal(signal.SIGTERM) == before
    ranks.other = Reason.SIGTERM
    with stop_with(10**6, ranks) as stop, pytest.raises(Stopped) as stopped:
        assert stop.now()
        stop.exit()
    assert stopped.value.status == 130


def test_a_signal_that_a_program_handles_keeps_its_job(stop_with):
    received = []
    before = signal.signal(signal.SIGUSR1, lambda number, _: received.append(number))
    with stop_with(10**6) as stop:
        stop.catch_sigterm()
        signal.raise_signal(signal.SIGUSR1)
        assert received and not stop.now()
    signal.signal(signal.SIGUSR1, before)


def test_an_error_waits_for_the_save_unless_nothing_can_or_may_be_saved(stop_with):
    with stop_with(10**6) as stop:
        with pytest.raises(ValueError, match="before the first step"):
            stop.for_error(ValueError("before the first step"))
        stop.catch_sigterm()
        for error in (GuardError("wrong checksums"), StorageError("the file system is down")):
            with pytest.raises(type(error)):
                stop.for_error(error)
        assert not stop.now()
        for cause in ("the first", "its effect"):
            stop.for_error(ValueError(cause))
        assert stop.now() and str(stop.error) == "the first"


def test_what_a_stop_signal_has_broken_is_neither_an_alarm_nor_the_cause(stop_with):
    said = []
    with stop_with(10**6) as stop:
        stop.catch_sigterm()
        calm_while_stopping(said.append)(alarm(ADVICE, "a worker died"))
        signal.raise_signal(signal.SIGTERM)
        calm_while_stopping(said.append)(reworded(alarm(ADVICE, ""), "tasks.a: reward alarm: a worker died"))
        stop.for_error(ValueError("a worker died"))
        assert stop.now() and stop.cause == "stopped by SIGTERM" and not stop.error
    assert said == ["alarm: a worker died", "tasks.a: while stopping: a worker died"]
    with stop_with(10**6):  # forgets the signal
        pass
