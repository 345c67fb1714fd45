"""What a run says of itself on a terminal."""

import io

import pytest
from rich.console import Console

from megarl.config import load_config
from megarl.monitoring.logger import RunLog
from megarl.monitoring.progress import Bars, fitting
from megarl.runtime.phases import phase

HOUR = 3600


def drawn(bars, encoding="utf-8"):
    """The lines at 80 columns, by their first word."""
    file = io.TextIOWrapper(io.BytesIO(), encoding)
    Console(file=file, width=80).print(bars)
    file.seek(0)
    return {line.split()[0]: line.rstrip() for line in file}


def test_steps_have_a_time_left_however_long_each_takes():
    bars = Bars(40, 100)
    assert "40/100" in drawn(bars)["step"] and "left" not in drawn(bars)["step"]
    bars.end_step(41, 500.0)
    bars.end_step(42, 700.0)
    assert drawn(bars)["step"].endswith("about 9 h 40 min left")


@pytest.mark.parametrize("encoding", ["utf-8", "ascii"])
def test_phases_that_count_have_a_line_each_while_they_run(encoding):
    bars = Bars(0, 100)
    with phase("rollout", 16384) as rollout, phase("grading", 64):
        rollout.began -= 6 * HOUR
        rollout.advance(4096)  # sampled ahead
        rollout.advance(12288)
        lines = drawn(bars, encoding)
    assert lines["rollout"].endswith("12288/16384 6 h 00 min, about 3 h 00 min left") and "0/64" in lines["grading"]
    assert drawn(bars).keys().isdisjoint({"rollout", "grading"})


def test_a_phase_without_a_count_is_expected_to_take_as_long_as_last_time():
    bars = Bars(0, 100)
    with phase("update") as update:
        update.began -= 5 * HOUR
        assert drawn(bars)["update"].endswith(" 5 h 00 min")
    bars.end_phase(update)
    with phase("update") as update:
        update.began -= 2 * HOUR
        assert drawn(bars)["update"].endswith(" 2 h 00 min, about 3 h 00 min left")
        update.began -= 4 * HOUR
        assert drawn(bars)["update"].endswith(" 6 h 00 min")


@pytest.mark.parametrize(("terminal", "has_bars"), [("xterm", True), ("dumb", False)])
def test_a_run_has_bars_where_they_can_be_redrawn_and_always_lines(tmp_path, monkeypatch, capsys, terminal, has_bars):
    monkeypatch.setenv("TTY_COMPATIBLE", "1")
    monkeypatch.setenv("TERM", terminal)
    monkeypatch.setenv("COLUMNS", "80")
    with RunLog(load_config("quickstart", [f"run.dir={tmp_path}"]), leads=True) as log:
        log.step(1, {"reward/pass_rate": 0.5, "time/step": 600.0})
    shown = capsys.readouterr().out
    assert ("about 16 h 30 min left" in shown) == has_bars and "step 1/100  pass 0.500  600.0 s\n" in shown


def test_a_narrow_terminal_gets_every_metric_whole(tmp_path, monkeypatch, capsys):
    for name, value in {"TTY_COMPATIBLE": "1", "TERM": "xterm", "COLUMNS": "30"}.items():
        monkeypatch.setenv(name, value)
    with RunLog(load_config("quickstart", [f"run.dir={tmp_path}"]), leads=True) as log:
        log.step(1, {"reward/pass_rate": 0.5, "policy/entropy": 0.25, "optim/grad_norm": 1.0, "time/step": 6.0})
    shown = capsys.readouterr().out
    assert all(line in shown for line in ("step 1/100  pass 0.500\n", "    entropy 0.250  grad 1.00\n", "    6.0 s\n"))


def test_a_terminal_gets_whole_metrics_as_many_as_fit():
    line = "pass 0.736  mixed 0.30  kept 152"
    assert [fitting(line, width) for width in (32, 31, 10, 9, -5)] == [
        line,
        "pass 0.736  mixed 0.30",
        "pass 0.736",
        "",
        "",
    ]
