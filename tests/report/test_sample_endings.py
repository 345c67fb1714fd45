"""Endings and failures in the metrics, the alarms, the stored samples and the report, of runs and of evaluations."""

import json
import re
import subprocess

import pytest
from browser import CHROMIUM
from recorded_runs import STEP, make_group, write_evaluation

from megarl.cli import main
from megarl.commands.report.charts import charts
from megarl.commands.report.runs import Run, read_run
from megarl.commands.report.samples import choose_samples
from megarl.config import parse_config
from megarl.monitoring.alarm_rules import alarms
from megarl.monitoring.episode_alarms import FailingCalls
from megarl.monitoring.logger import RunLog
from megarl.monitoring.metrics import episode_metrics, evaluation_metrics
from megarl.samples.reader import parse_line, run_file
from megarl.types import RewardStatus, Rollout, SampleGroup

TURN = {"after": None, "given": [], "message": {"role": "assistant", "content": "so"}, "tokens": 5}
SILENT = "the environment was silent for 2 s (in the tool sql)"
TOOLS = [{"type": "function", "function": {"name": "sql"}}]
OVERFLOWED = [{"role": "tool", "content": "<b>all rows</b>"}]


def episode(**facts):
    return {"episode": {"turns": [TURN], "tool_errors": 0, "tool_seconds": 0.0, "tools": TOOLS} | facts}


def failed(reason, ending, **facts):
    return {"status": RewardStatus.ERROR, "reason": reason} | episode(ending=ending, reason=reason, **facts)


CASES = [
    *[("timeout", failed(SILENT, "timeout", timed_out="sql", calls=[["sql", SILENT]]))] * 4,
    *[("error", episode(ending="error", reason=f"KeyError: {key} (in get_reward)")) for key in "abc"],
    *[("token_limit", {"finish_reason": "length"} | episode(unread=OVERFLOWED, metrics={"rows": n})) for n in (1, 4)],
    ("round_limit", episode(ending="round_limit", calls=[["sql", None]])),
    ("grading_failure", {"status": RewardStatus.TIMEOUT} | episode(ending="round_limit")),
    ("timeout", {"extra": {"failure": "test 2: time limit"}}),
    ("answer", {"extra": {"failure": "NameError: name 'a' is not defined"}}),
    ("answer", {"status": RewardStatus.CORRECT}),
]


@pytest.fixture
def group():
    groups = [make_group("train/1", 0, 0, "It is {}.") for _ in CASES]
    for index, ((_, fields), made) in enumerate(zip(CASES, groups, strict=True)):
        vars(made.samples[0]).update({"index": index, "status": RewardStatus.WRONG, "finish_reason": "stop"} | fields)
    return SampleGroup(groups[0].prompt, [made.samples[0] for made in groups])


@pytest.fixture(params=["run", "evaluation"])
def folder(request, group, tmp_path):
    config = {"run": {"dir": str(tmp_path)}, "model": {"path": "built-in"}, "data": {"train": "arithmetic"}}
    if request.param == "run":
        with RunLog(parse_config(config), leads=True) as log:
            log.step(1, STEP, Rollout([group]))
    else:
        write_evaluation(tmp_path, [group])
    return tmp_path


def test_each_ending_tool_and_logged_metric_is_counted(group):
    metrics = evaluation_metrics([group])
    for ending in {ending for ending, _ in CASES}:
        assert metrics[f"eval/ending/{ending}"] == [name for name, _ in CASES].count(ending) / len(CASES)
    assert metrics["eval/ending/outage"] == 0 and metrics["eval/episode/masked"] == 4 / len(CASES)
    counts = {"tool/sql/calls": 5, "tool/sql/errors": 4, "tool/sql/timeouts": 4, "episode/extra/rows": 2.5}
    assert episode_metrics(group.samples).items() >= counts.items()
    run = Run(None, {}, [{"step": step, "episode/extra/a.b": step} for step in (1, 2)])
    assert [chart["title"] for section in charts([run]) for chart in section["charts"]] == ["Episodes: a.b"]


def test_the_report_has_each_samples_ending_and_details(folder):
    chosen = choose_samples([read_run(folder)])
    rows = [dict(zip(chosen["columns"], values, strict=True)) for values in chosen["rows"]]
    assert [row["ending"] for row in rows] == [ending for ending, _ in CASES] and chosen["total"] == len(CASES)
    assert rows[4]["reason"] == "KeyError: a (in get_reward)" and rows[7]["unread"] == OVERFLOWED
    assert rows[-2]["extra"] == {"failure": "NameError: name 'a' is not defined"}
    assert all(
        json.dumps(TOOLS, separators=(",", ":")) in file.read_text().replace(" ", "")
        for file in folder.rglob("[sp]*.jsonl")
    )


@pytest.mark.parametrize(
    ("row", "ending"),
    [
        ({"status": "truncated", "finish_reason": "length"}, "token_limit"),
        ({"status": "error", "finish_reason": "stop", "turns": [TURN]}, "error"),
        ({"status": "timeout", "finish_reason": "stop"}, "grading_failure"),
        ({"status": "wrong", "finish_reason": "stop"}, "answer"),
    ],
)
def test_samples_of_earlier_releases_get_an_ending(row, ending, tmp_path):
    shared = {"prompt_id": "1", "sample": 0, "prompt": "?", "response": "", "answer": "", "reward": 0.0, "tokens": 1}
    (parsed,) = parse_line(json.dumps(shared | row).encode(), run_file(tmp_path, "train", 1))
    assert parsed.ending == ending and (parsed.reward is None) == (row["status"] in ("error", "timeout"))


def test_the_alarm_about_masked_episodes_names_the_tool_and_only_the_keys_that_apply():
    step = {"step": 1, "reward/alarm": 1, "episode/masked": 0.1, "ending/timeout": 0.1, "ending/grading_failure": 0}
    (alarm,) = alarms(Run(None, {}, [step | {"tool/sql/timeouts": 3, "tool/look/timeouts": 0}]))
    assert "Calls of sql have" in alarm["try"] and re.findall(r"\w+_score", alarm["try"]) == ["timeout_score"]
    (alarm,) = alarms(Run(None, {"environment.timeout_score": 0}, [step]))
    assert "_score" not in alarm["try"]
    assert len(alarms(Run(None, {}, [step | {"ending/grading_failure": 0.1}]))) == 2


@pytest.mark.parametrize(("calls", "errors", "count"), [(40, 40, 1), (40, 30, 0), (5, 5, 0)])
def test_only_a_tool_that_nearly_always_fails_raises_an_alarm(calls, errors, count):
    assert len(alarms(Run(None, {}, [{"step": 1, "tool/sql/calls": calls, "tool/sql/errors": errors}]))) == count
    records, live = (
        [{"calls": [["sql", "KeyError" if i < errors else None]]} for i in range(calls)],
        FailingCalls("log"),
    )
    assert len([*live.alarms(records), *live.alarms(records[:1])]) == count


def test_scored_failures_that_are_the_rule_raise_an_alarm():
    (alarm,) = FailingCalls("log").alarms([{"is_scored": True, "reason": "NameError: x (in get_reward)"}] * 20)
    assert "20 of the last 20 episodes failed" in alarm and "NameError: x (in get_reward)" in alarm


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.needs("chromium")
def test_the_page_ranks_the_failures_and_filters_by_them(folder, tmp_path_factory):
    main(["report", str(folder)])
    profile = f"--user-data-dir={tmp_path_factory.mktemp('profile')}"
    command = [*CHROMIUM, "--dump-dom", "--virtual-time-budget=20000", profile]
    address = f"{(folder / 'report.html').as_uri()}#ending=token_limit"
    done = subprocess.run([*command, address], capture_output=True, text=True, timeout=300)
    assert [line for line in done.stderr.splitlines() if "CONSOLE" in line] == []
    table = done.stdout.partition('<section id="failures">')[2].partition("</section>")[0]
    ranked = [("4", f"timeout: {SILENT}"), ("3", "error: KeyError (in get_reward)"), ("2", "token limit")]
    assert re.findall(r"\((\d+)\)</td><td>([^<]*)", table)[:3] == ranked
    shown = done.stdout.partition('<article id="sample"')[2].partition("</article>")[0]
    assert f">2 of {len(CASES)}<" in done.stdout and "not read by the policy" in shown and "&lt;b&gt;all rows" in shown
