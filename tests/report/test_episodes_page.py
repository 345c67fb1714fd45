"""Episodes in the metrics, in the files of samples, and in the report."""

import json
import re
import subprocess

import pytest
from browser import CHROMIUM
from recorded_runs import STEP, make_group

from megarl.cli import main
from megarl.commands.report.runs import read_run
from megarl.commands.report.samples import choose_samples
from megarl.config import parse_config
from megarl.monitoring.logger import RunLog
from megarl.monitoring.metrics import episode_metrics
from megarl.samples.table import as_values, stored_samples
from megarl.types import Rollout

MARKUP = "</script><img src=x onerror=console.error(1)>"


def turn(after, given, content, calls=(), **more):
    message = {"role": "assistant", "content": content}
    if calls:
        message["tool_calls"] = [{"type": "function", "function": {"name": n, "arguments": a}} for n, a in calls]
    return {"after": after, "given": given, "message": message, "tokens": 5, "finish_reason": "stop", **more}


def result(content):
    return {"role": "tool", "name": "add", "content": content}


TURNS = [  # as they have arrived: two branches behind the first turn, and a second conversation
    turn(None, [], "Let me add.", [("add", {"a": 6, "b": 7}), (MARKUP, {MARKUP: float("nan")})]),
    turn(0, [result("13"), result(MARKUP)], "Once more.", [("add", {"a": 1, "b": 0})], reward=0.25),
    turn(0, [result("14")], "It is 14.", reward=0.0),
    turn(1, [result("1")], "It is 13.", reward=1.0),
    turn(None, [{"role": MARKUP, "content": [{"type": "text", "text": "Check it."}]}], MARKUP),
]


@pytest.fixture
def group():
    group = make_group("train/1", 2, 0, "It is {}.")
    group.samples[0].episode = {"turns": TURNS, "tool_errors": 1, "tool_seconds": 3.0}
    group.samples[1].episode = {"turns": [turn(None, [], "13")], "tool_errors": 0, "tool_seconds": 0.0}
    return group


@pytest.fixture
def run(group, tmp_path):
    config = {"run": {"dir": str(tmp_path / "run")}, "model": {"path": "built-in"}, "data": {"train": "arithmetic"}}
    with RunLog(parse_config(config), leads=True) as log:
        log.step(1, STEP | episode_metrics(group.samples), Rollout([group]))
    return tmp_path / "run"


def test_metrics_are_means_over_the_samples_that_are_episodes(group):
    counts = {"episode/branches": (3 + 1) / 2, "episode/tool_calls": 3 / 2, "episode/tool_errors": 1 / 2}
    counts |= {"episode/parse_timeouts": 0, "time/parsing": 0}
    assert episode_metrics(group.samples) == counts | {"episode/turn_rewards": 1.25 / 2, "time/tools": 3 / 2}
    assert "episode/turn_rewards" not in episode_metrics(group.samples[1:])
    assert episode_metrics(group.samples[2:]) == {}


def test_samples_and_evaluations_keep_the_turns_but_no_times(group, run):
    chosen, rows = choose_samples([read_run(run)]), [*map(as_values, stored_samples([group], "eval", None))]
    of_report = [dict(zip(chosen["columns"], values, strict=True)) for values in chosen["rows"]]
    for samples in (of_report, rows):
        assert [len(sample.get("turns") or ()) for sample in samples] == [5, 1, 0, 0]
        assert samples[0]["turns"][1:] == TURNS[1:]
    assert "tool_seconds" not in (run / "samples/step_000001.jsonl").read_text() + json.dumps(rows)


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.needs("chromium")
def test_the_page_shows_each_branch_below_its_turn_and_takes_no_text_for_html(run, tmp_path):
    page = tmp_path / "page.html"
    main(["report", str(run), "--out", str(page)])
    browser = [*CHROMIUM, "--dump-dom", "--virtual-time-budget=20000", f"--user-data-dir={tmp_path / 'profile'}"]
    done = subprocess.run([*browser, page.as_uri()], capture_output=True, text=True, timeout=300)
    assert [line for line in done.stderr.splitlines() if "CONSOLE" in line] == []
    shown = done.stdout.partition("<h3>Episode</h3>")[2].partition("</article>")[0]
    outline = re.findall(r"(?<=>)(?:turn \d|reward [\d.]+|\w+ \d of \d)|</details>", shown)
    assert " ".join(outline).replace("</details>", "|") == (
        "conversation 1 of 2 turn 1 branch 1 of 2 turn 2 reward 0.25 turn 4 reward 1 | "
        "branch 2 of 2 turn 3 reward 0 | | conversation 2 of 2 turn 5 | |"
    )
    assert 'add({"a":6,"b":7})' in shown
    assert "<img" not in done.stdout and shown.count("&lt;img src=x") == 5
