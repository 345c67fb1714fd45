"""Restarts, their causes and goodput follow from the records of a run's attempts."""

import json

import pytest
from recorded_runs import record

from megarl.commands.report.status import read_status, show_status
from megarl.run import attempts
from megarl.run.attempts import LAUNCHER, NO_RECORD, AttemptLog, note_failure, read_attempts


@pytest.fixture
def attempt(tmp_path, monkeypatch):
    """attempt(seconds before it, first step - 1, seconds of each step's rollout): 50 s to start, 30 s an update."""
    now = [1e9]
    monkeypatch.setattr(attempts.time, "time", lambda: now[0])

    def run(waited, start, rollouts, resumes=True):
        now[0] += waited + 50
        log = AttemptLog(tmp_path, start, now[0] - 50, resumes)
        for step, rollout in enumerate(rollouts, start + 1):
            now[0] += rollout + 30 + 5
            log.step(step, {"time/step": rollout + 35, "time/rollout": rollout, "time/checkpoint": 5})
        return log

    return run


def test_goodput_counts_each_kept_step_once_with_the_rollout_that_the_journal_saved(attempt, tmp_path):
    attempt(0, 0, [70] * 4)
    attempt(200, 2, [0, 0, 70]).end("finished", is_pause=True)
    found = read_attempts(tmp_path)
    assert found.wall_seconds == (50 + 4 * 105) + 200 + (50 + 2 * 35 + 105)
    assert found.goodput == pytest.approx(5 * 100 / found.wall_seconds)
    assert [(one.after_step, one.from_step, one.cause) for one in found.restarts] == [(4, 2, NO_RECORD)]


def test_steps_that_were_rolled_back_and_the_users_own_pause_do_not_count(attempt, tmp_path):
    attempt(0, 10, [70] * 4).end("stopped by a STOP file", is_pause=True)
    attempt(10**6, 11, [])
    found = read_attempts(tmp_path)
    assert (found.wall_seconds, found.goodput) == (50 + 4 * 105, pytest.approx(100 / 470))


def test_the_best_witness_names_the_cause(attempt, tmp_path):
    attempt(0, 0, [1]).end("another rank was killed", is_pause=False)
    note_failure(tmp_path, 1, "rank_7", "rank 7: OutOfMemoryError")
    attempt(0, 0, [1]).end("another rank was killed", is_pause=False)
    note_failure(tmp_path, 2, "rank_0", "rank 0: RolloutError")
    note_failure(tmp_path, 2, LAUNCHER, "rank 1 was killed by SIGKILL")
    attempt(0, 0, [1])
    (tmp_path / "logs/stalled").mkdir()
    (tmp_path / "logs/stalled/rank_0.txt").write_text("at the same time:\nThread 1")
    (tmp_path / "logs/stalled/rank_1.txt").write_text("rank 0 sent no heartbeat for 99 s\nThread 1")
    assert read_attempts(tmp_path).ended == "rank 0 sent no heartbeat for 99 s"
    attempt(0, 0, [1])
    (tmp_path / "logs/stalled/rank_1.txt").unlink()  # as the next watchdog does
    assert [one.cause.split()[1:3] for one in read_attempts(tmp_path).restarts] == [
        ["7:", "OutOfMemoryError"],
        ["1", "was"],
        ["0", "sent"],
    ]


def test_damaged_lines_are_left_out_and_another_run_in_the_folder_starts_afresh(attempt, tmp_path):
    attempt(0, 0, [70])
    whole = read_attempts(tmp_path)
    with (tmp_path / "logs/attempts/001.jsonl").open("ab") as file:
        file.write(b'[]\n{"time": "x"}\n{"time": 1, "step": null}\n{"time": NaN}\n\xff\n{"time": 2e9, "st')
    (tmp_path / "logs/attempts/002.jsonl").touch()
    assert read_attempts(tmp_path) == whole
    assert attempt(0, 0, [70], resumes=False).number == 1 and not read_attempts(tmp_path).restarts


def test_status_shows_them_as_text_and_nothing_for_a_run_of_an_earlier_release(attempt, tmp_path, capsys):
    record(tmp_path)
    assert (read_status(tmp_path).goodput, read_status(tmp_path).restarts) == (None, [])
    attempt(0, 0, [70] * 2).end("rank 0: ValueError: \x1b[2J", is_pause=False)
    attempt(0, 2, [70]).end("stopped by SIGTERM", is_pause=False)
    show_status(tmp_path, as_json=False)
    shown = capsys.readouterr().out
    assert "goodput     72.3% of 7 min, with 1 restart\n" in shown and "ended       stopped by SIGTERM" in shown
    assert "after step 2, from step 2: rank 0: ValueError" in shown and "\x1b" not in shown
    show_status(tmp_path, as_json=True)
    assert json.loads(capsys.readouterr().out)["restarts"][0]["after_step"] == 2
