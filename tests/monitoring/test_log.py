"""Every message of a run is in one file, with its time, and on the stream that scripts read it from."""

import logging
import re

import pytest
from whole_runs import megarl

from megarl.commands.report.status import show_status
from megarl.config import load_config
from megarl.monitoring.logger import RunLog
from megarl.runtime.messages.log import ADVICE, LOG_FILE, alarm
from megarl.runtime.messages.terminal import note, warn, warn_once
from megarl.runtime.storage.guarded_folders import storage_policy

EVALUATION = {"eval/prompts": 8, "eval/avg@8": 0.25, "eval/pass@8": 0.5, "eval/score": 0.25, "eval/aime/avg@8": 0.125}


def run_log(folder, start=0):
    return RunLog(load_config("quickstart", [f"run.dir={folder}"]), leads=True, start=start)


def logged(folder):
    """The levels and messages; every line must begin with a time."""
    lines = (folder / LOG_FILE).read_text().splitlines()
    return [re.fullmatch(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d[+-]\d{4} (\w+) +(.*)", line).groups() for line in lines]


def test_the_file_has_the_checks_warnings_and_continues_after_a_restart(tmp_path, capsys):
    warn(ADVICE, "100% of a check")
    with run_log(tmp_path) as log:
        log.step(0, EVALUATION)
        log.step(1, {"reward/pass_rate": 0.5})
        log.say(alarm(ADVICE, "a response \x1b[2J"))
    with run_log(tmp_path, start=1) as log:
        note("resumed")
    assert logged(tmp_path) == [
        ("WARNING", "warning: 100% of a check"),
        ("INFO", "evaluation before training:  avg@8 0.250  pass@8 0.500  aime/avg@8 0.125"),
        ("INFO", "step 1/100  pass 0.500"),
        ("WARNING", r"alarm: a response \x1b[2J"),
        ("INFO", "resumed"),
    ]
    shown = capsys.readouterr()
    assert shown.out.splitlines() == [message for _, message in logged(tmp_path)[1:4]]
    assert shown.err == "megarl: warning: 100% of a check\nmegarl: resumed\n"


def test_another_commit_of_megarl_raises_the_alarm_of_changed_packages(tmp_path, monkeypatch, capsys):
    for start, commit in enumerate(("1a2b", "1a2b", "3c4d")):
        monkeypatch.setattr("megarl.runtime.libraries.versions._commit", lambda commit=commit: commit)
        with run_log(tmp_path, start=start):
            assert f'"megarl-commit": "{commit}"' in (tmp_path / "versions.json").read_text()
        assert ("alarm: packages have changed" in capsys.readouterr().out) == (commit == "3c4d")


def test_lines_wait_while_the_file_cannot_be_written(tmp_path):
    (tmp_path / LOG_FILE).mkdir(parents=True)
    with run_log(tmp_path) as log:
        log.say("during")
        (tmp_path / LOG_FILE).rmdir()
        log.say("after")
    assert logged(tmp_path) == [("INFO", "during"), ("INFO", "after")]


def test_silencing_a_librarys_logging_loses_no_message(capsys):
    logging.disable(logging.ERROR)
    try:
        warn(ADVICE, "during a save")
    finally:
        logging.disable(logging.NOTSET)
    assert "during a save" in capsys.readouterr().err


def test_each_command_warns_once_and_logs_nothing_of_another(tmp_path, capsys):
    for folder in (tmp_path / "first", tmp_path / "second"):
        with storage_policy(), run_log(folder):
            for count in range(3):
                warn_once(ADVICE, f"{count} tokens", topic="tokens")
        note("between two runs")
        assert logged(folder) == [("WARNING", "warning: 0 tokens")]


def test_alarms_reach_tensorboard_at_their_step(tmp_path):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    with run_log(tmp_path) as log:
        log.step(3, {"response/truncated": 0.9, "samples/generated": 512})
    (event,) = EventAccumulator(str(tmp_path / "tensorboard")).Reload().Tensors("alarms/text_summary")
    assert event.step == 3 and b"90% of the responses are truncated" in event.tensor_proto.string_val[0]


@pytest.mark.processes
def test_a_real_run_logs_its_checks_evaluations_alarms_and_end(tmp_path, capsys):
    rows = "".join(f'{{"question": "{n}+7=", "answer": "{n + 7}"}}\n' for n in range(10, 42))
    (tmp_path / "sums.jsonl").write_text(rows)
    settings = """data.train=sums.jsonl data.eval=sums.jsonl data.eval_limit=4 schedule.prompts_per_step=32
        schedule.minibatch_prompts=32 rollout.max_response_tokens=2 run.steps=2 run.evaluate_every=1
        learner.world_size=1 learner.tensor_model_parallel_size=1 data.decontaminate=false"""
    done = megarl("train", "quickstart", "run", *settings.split(), folder=tmp_path)
    assert done.returncode == 0, done.stderr
    expected = [
        "warning: 4 of the 4 evaluation problems are also trained on",
        "attempt 1 begins after step 0",
        "evaluation before training:",
        "step 1/2",
        "evaluation after step 1:",
        "alarm: 100% of the responses are truncated",
        "step 2/2",
        "evaluation after step 2:",
        "ended: finished",
    ]
    messages = [message for _, message in logged(tmp_path / "run")]
    assert [start for message in messages for start in expected if message.startswith(start)] == expected
    assert "evaluation_problems_trained_on:\n  sums: 4\n" in (tmp_path / "run/hf/README.md").read_text()
    show_status(tmp_path / "run", as_json=False)
    assert "4 of the evaluation problems are also trained on" in capsys.readouterr().out
