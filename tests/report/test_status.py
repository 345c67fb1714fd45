"""How a run stands, from its folder, however it got there."""

import json
import os

import pytest
from recorded_runs import make_group

from megarl.commands.report.status import read_status, show_status
from megarl.config import load_config
from megarl.monitoring.logger import RunLog
from megarl.monitoring.metrics import evaluation_metrics
from megarl.runtime.files import locked
from megarl.runtime.messages.log import CORRECTED, lasting_alarm
from megarl.runtime.messages.log import alarm as passing_alarm
from megarl.types import UserError

STEPS = 6


def record(folder, steps, **more):
    """A run's folder after so many steps, by the run's own log."""
    config = load_config("quickstart", [f"run.dir={folder}", f"run.steps={STEPS}"])
    with RunLog(config, leads=True) as log:
        log.step(0, {"eval/prompts": 4, "eval/avg@8": 0.25, "eval/pass@8": 0.5})
        for step in range(1, steps + 1):
            log.step(step, {"reward/pass_rate": step / 10, "time/step": 100.0, **more})


def save(folder, step):
    """A complete checkpoint, as far as its names say."""
    checkpoint = folder / f"checkpoints/step_{step:06d}"
    checkpoint.mkdir(parents=True)
    (checkpoint / "metadata.json").write_text("{}")
    (checkpoint / "state.json").write_text(json.dumps({"step": step}))


def test_a_run_that_runs_says_how_far_it_is_and_is_left_alone(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("megarl.runtime.storage.lease.BEAT_SECONDS", 1000)
    record(tmp_path, 2)
    save(tmp_path, 1)
    with locked(tmp_path, "run.dir", "megarl train"):
        before = {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")}
        status = read_status(tmp_path)
        show_status(tmp_path, as_json=False)
        assert {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*")} == before
    assert (status.state, status.step, status.steps, status.step_seconds) == ("running", 2, STEPS, 100)
    assert status.seconds_left == pytest.approx(400, abs=60) and status.go_on is None
    assert status.checkpoint == f"{tmp_path}/checkpoints/step_000001"
    shown = capsys.readouterr().out
    assert f"{tmp_path}: running\n" in shown and "100.0 s per step, about " in shown and "pass 0.200" in shown
    assert "avg@8 0.250" in shown


def test_time_that_nothing_ran_is_not_taken_for_progress(tmp_path):
    record(tmp_path, 2)
    os.utime(tmp_path / "metrics.jsonl", (0, 0))
    with locked(tmp_path, "run.dir", "megarl train"):
        assert read_status(tmp_path).seconds_left == 100 * (STEPS - 3)


def test_a_run_that_was_killed_says_how_to_go_on_whatever_it_was_writing(tmp_path):
    record(tmp_path, 3)
    save(tmp_path, 2)
    with (tmp_path / "metrics.jsonl").open("a") as file:
        file.write('{"step": 4, "reward/pa')
    status = read_status(tmp_path)
    assert (status.state, status.step, status.seconds_left) == ("dead", 3, None)
    assert status.go_on == f"megarl train {tmp_path}/config.yaml --resume"
    assert status.remarks == [f"{tmp_path}/metrics.jsonl:5 can't be read; unreadable lines are left out"]


def test_a_run_that_moved_goes_on_where_it_lies(tmp_path):
    record(tmp_path / "here", 1)
    (tmp_path / "here").rename(tmp_path / "there")
    assert f" run.dir={tmp_path}/there --resume" in str(read_status(tmp_path / "there").go_on)


def test_a_run_that_was_asked_to_stop_is_not_dead(tmp_path):
    record(tmp_path, 3)
    (tmp_path / "STOP").touch()
    assert read_status(tmp_path).state == "dead"  # before it could save
    save(tmp_path, 3)
    status = read_status(tmp_path)
    assert status.state == "stopped" and str(status.go_on).startswith(f"rm {tmp_path}/STOP && megarl train ")


def test_a_run_is_finished_once_its_model_is_there(tmp_path):
    record(tmp_path, STEPS)
    save(tmp_path, STEPS)
    assert read_status(tmp_path).state == "dead"  # --resume exports it
    (tmp_path / "hf").mkdir()
    assert read_status(tmp_path).state == "finished"


def test_what_went_wrong_is_counted(tmp_path):
    record(tmp_path, 2, **{"reward/alarm": 1.0, "engines/restarts": 2, "updates/refused": 0, "alarms/spikes": 3})
    (tmp_path / "logs/stalled").mkdir(parents=True)
    *counted, stalled = read_status(tmp_path).alarms
    assert [alarm.split(": ")[1].split(".")[0] for alarm in counted] == ["6", "2", "2"]
    assert f"{tmp_path}/logs/stalled has the stack traces" in stalled


def test_lasting_damage_is_shown_until_the_next_attempt(tmp_path):
    config = load_config("quickstart", [f"run.dir={tmp_path}"])
    with RunLog(config, leads=True) as log:
        log.say(passing_alarm(CORRECTED, "rollout engine 1 died; starting another"))
        log.say(lasting_alarm(CORRECTED, "rollout engine 1 is given up"))
    assert read_status(tmp_path).alarms == ["rollout engine 1 is given up"]
    with RunLog(config, leads=True):
        assert read_status(tmp_path).alarms == []


def test_a_run_that_cannot_learn_says_so_and_what_to_try(tmp_path):
    record(tmp_path, 2, **{"response/truncated": 0.9})
    (alarm,) = read_status(tmp_path).alarms
    assert alarm.startswith("90% of the responses are truncated. Raise rollout.max_response_tokens")


@pytest.mark.parametrize(("problems", "alarms"), [(4, 0), (400, 1)])
def test_held_out_accuracy_that_falls_is_an_alarm_unless_it_may_be_chance(tmp_path, problems, alarms):
    with RunLog(load_config("quickstart", [f"run.dir={tmp_path}"]), leads=True) as log:
        for step, right in enumerate((3, 2)):
            groups = [make_group(f"test/{i}", right * (i % 2), step, "{}") for i in range(problems)]
            log.samples("eval", step, groups)
            log.step(step, evaluation_metrics(groups))
    assert len(read_status(tmp_path).alarms) == alarms


def test_a_run_without_evaluation_says_so(tmp_path, capsys):
    with RunLog(load_config("quickstart", [f"run.dir={tmp_path}"]), leads=True):
        show_status(tmp_path, as_json=False)
    assert "evaluation  none so far; data.eval" in capsys.readouterr().out


def test_terms_with_the_same_short_name_replace_neither_the_total_nor_each_other(tmp_path):
    record(tmp_path, 2)
    terms = {"part/mine.score": 0.25, "part/a.check": 0.5, "part/b.check": 0.75, "task/step/score": 0.125}
    row = {"step": 3, "eval/prompts": 4, "eval/score": 1.5, "eval/part/mine.tidy": 1.0}
    with (tmp_path / "metrics.jsonl").open("a") as file:
        print(json.dumps(row | {f"eval/{name}": value for name, value in terms.items()}), file=file)
    assert read_status(tmp_path).evaluations[-1] == {"step": 3, "score": 1.5, "tidy": 1.0, **terms}


def test_a_run_of_another_version_has_a_status(tmp_path):
    record(tmp_path, 2)
    (tmp_path / "versions.json").write_text('{"megarl": "0.0.1"}')
    (tmp_path / "config.yaml").write_text("run: {steps: 3}\nold_section: {key: 1}\n")
    status = read_status(tmp_path)
    assert (status.step, status.steps) == (2, 3) and "was written by megarl 0.0.1" in status.remarks[0]


@pytest.mark.parametrize(
    ("files", "says"),
    [
        ([], "is not a folder; expected a run folder"),
        (["logs/rollout_0.log"], "holds no run yet; a run writes config.yaml when it begins"),
        (["config.yaml"], "config.yaml is damaged, or not a run's"),
        (["config.yaml", "problems.jsonl"], "holds an evaluation, 0 problems so far"),
        (["raft/seed_0/config.yaml", "results.json"], "holds a study; name one of its runs, such as .*/raft/seed_0"),
    ],
)
def test_a_folder_without_a_run_is_named_for_what_it_is(tmp_path, files, says):
    folder = tmp_path / "x"
    for file in files:
        (folder / file).parent.mkdir(parents=True, exist_ok=True)
        (folder / file).write_text("{}\n")
    with pytest.raises(UserError, match=says):
        read_status(folder)


def test_an_evaluation_that_has_just_begun_is_no_run(tmp_path):
    (tmp_path / "config.yaml").touch()
    with (
        locked(tmp_path, "run.dir", "an evaluation"),
        pytest.raises(UserError, match="holds an evaluation, 0 problems"),
    ):
        read_status(tmp_path)
