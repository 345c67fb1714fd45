"""megarl report: true to the runs it is made from, in words where it can't be, and a page that a browser opens."""

import json
import shutil
import subprocess
import sys
import time

import pytest
from browser import CHROMIUM
from recorded_runs import STEP, K, record

from megarl.cli import main
from megarl.commands.report import command, samples
from megarl.commands.report.charts import charts
from megarl.commands.report.held_out import add_intervals
from megarl.commands.report.runs import Run, read_run
from megarl.monitoring.alarm_rules import RULES, alarms
from megarl.monitoring.pass_at_k import estimate
from megarl.rewards.tally import Tally
from megarl.run.attempts import AttemptLog
from megarl.types import UserError

HOSTILE = "</script><img src=x onerror=console.error(1)> {}"


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return record(tmp_path_factory.mktemp("runs") / "one")


def run_of(*rows):
    return Run(folder=None, settings={}, rows=[{"step": step, **row} for step, row in enumerate(rows, 1)])


def drawn(runs):
    return {chart["title"]: chart for section in charts(runs) for chart in section["charts"]}


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.needs("chromium")
def test_the_page_opens_from_disk_draws_filters_by_its_address_and_takes_no_text_for_html(run, tmp_path):
    metrics = {"policy/entropy": lambda step: 1 / step, "groups/mixed": lambda step: step / 4, "updates/refused": 1}
    other = record(tmp_path / "<img src=x>", text=HOSTILE, **metrics, **{"eval/trained_prompts": 3})
    AttemptLog(other, 0, time.time() - 9, resumes=False).end(HOSTILE, is_pause=False)
    AttemptLog(other, 0, time.time(), resumes=True)
    page = tmp_path / "page.html"
    main(["report", str(run), "--out", str(page), str(other)])
    browser = [*CHROMIUM, "--dump-dom"]
    browser += ["--virtual-time-budget=20000", "--window-size=1000,400", f"--user-data-dir={tmp_path / 'profile'}"]
    address = f"{page.as_uri()}#text=ONERROR&kind=step&status=wrong&tokens_from=7"
    done = subprocess.run([*browser, address], capture_output=True, text=True, timeout=300)
    assert [line for line in done.stderr.splitlines() if "CONSOLE" in line] == []
    wrong = 3 * (2 + 2 + 2 + 1)  # of the last two samples of each prompt, 3 steps; 0 to 3 are right
    assert f'id="count">{wrong} of {2 * (3 + 2) * 4 * K}<' in done.stdout
    assert "Refused updates: 3" in done.stdout
    assert "on 4 held-out problems" in done.stdout and "on 4 problems (3 of them trained on)" in done.stdout
    assert "<span>3 of the evaluation problems are also trained on</span>" in done.stdout
    assert "<h3>Ground truth</h3><pre>1</pre>" in done.stdout  # the samples were graded without an extracted answer
    assert ", 1 restart</summary>" in done.stdout and "from step 0: &lt;/script&gt;" in done.stdout
    assert "<img" not in done.stdout and "&lt;img src=x <mark>onerror</mark>" in done.stdout
    assert done.stdout.count('class="plot js-plotly-plot"') == done.stdout.count("<figure") > 0  # out of sight too


def test_held_out_accuracy_has_the_intervals_of_its_recorded_samples(run, tmp_path):
    read = read_run(run)
    (result,) = add_intervals(read)
    expected = estimate([Tally(right, K - right) for right in (0, 3, 3, 3)], 1)
    assert (result.before.accuracy.value, result.after.accuracy) == (0, expected)
    gain = result.gain.interval
    assert gain.mean == pytest.approx(9 / 16) and gain.low < 9 / 16 < gain.high
    (line,) = drawn([read])["Held-out accuracy"]["lines"]
    assert line["y"] == [0, None, None, 9 / 16]
    assert (line["low"][-1], line["high"][-1]) == pytest.approx(expected.over_problems, rel=1e-4)

    several = read_run(record(tmp_path / "several", sets=("math500", "minerva")))
    assert [result.name for result in add_intervals(several)] == ["math500", "minerva"]
    assert all(f"eval/{name}avg@{K}/low" in several.rows[-1] for name in ("", "math500/", "minerva/"))


def test_samples_that_are_not_those_of_the_metric_give_it_no_interval(run, tmp_path):
    shutil.copytree(run, tmp_path / "run")
    file = tmp_path / "run/samples/eval_000003.jsonl"
    file.write_text("".join(file.read_text().splitlines(keepends=True)[K:]))
    read = read_run(tmp_path / "run")
    add_intervals(read)
    assert f"eval/avg@{K}/low" in read.rows[0] and f"eval/avg@{K}/low" not in read.rows[-1]


def test_there_are_charts_of_what_was_measured_and_one_line_of_what_never_changed():
    first = run_of({"policy/entropy": 1.0, "optim/lr": 0.1}, {"policy/entropy": 0.5, "optim/lr": 0.1})
    second = run_of({"policy/entropy": 2.0, "mismatch/lag_0": 0.1}, {"mismatch/lag_1": 0.2})
    found = drawn([first, second])
    assert found.keys() == {"Entropy", "Mismatch by staleness"}
    assert [(line["run"], line["y"]) for line in found["Entropy"]["lines"]] == [(0, [1.0, 0.5]), (1, [2.0, None])]
    assert [line["label"] for line in found["Mismatch by staleness"]["lines"]] == ["0 behind", "1 behind"]
    assert charts([first])[0]["constant"] == {"Learning rate": 0.1}


HEALTHY = {"reward/no_answer": 0.1, "response/truncated": 0.01, "groups/mixed": 0.5, "policy/entropy": 0.3}
HEALTHY |= {"mismatch/mean": 0.01, "eval/avg@8": 0.5, "experts/idle": 0.0, "samples/kept": 41, "tool/sql/calls": 8}
HEALTHY |= {"engines/acceptance_length": 3, "engines/break_even_length": 2}
HEALTHY |= dict.fromkeys(("updates/refused", "updates/skipped", "alarms/spikes", "reward/alarm", "engines/restarts"), 0)
ALARMING = {  # metric -> its last values, and the beginning of what is said
    "alarms/zero_gradient": (1, "Steps that learned nothing: 20"),
    "reward/pass_rate": (0, "No response of the last 10 steps"),
    "updates/refused": (1, "Refused updates: 20"),
    "alarms/spikes": (1, "Spikes of loss, gradient norm, KL or mismatch: 20"),
    "reward/alarm": (1, "Steps in which the verifier failed on over 1% of the responses: 20"),
    "reward/no_answer": (0.5, "50% of the responses"),
    "response/truncated": (0.4, "40% of the responses"),
    "groups/mixed": (0.02, "Only 2% of the groups"),
    "updates/skipped": (1, "100% of the steps"),
    "policy/entropy": (0.03, "Entropy has fallen to 10%"),
    "mismatch/mean": (0.2, "Engine and learner differ by 0.2"),
    "eval/avg@8": (0.4, "Held-out accuracy is 0.100 below"),
    "engines/restarts": (2, "Engine restarts: 2"),
    "engines/recomputed_prefill": (0.8, "80% of the episodes"),
    "mismatch/correction": (0.035, "The mismatch correction keeps only 4%"),
    "samples/rejected": (2007, "98% of the samples are rejected"),
    "reward/part/own.bonus": (0, "The reward term reward/part/own.bonus has never varied"),
    "engines/break_even_length": (4, "Drafts yield only 75% of the tokens"),
    "experts/idle": (0.5, "50% of the experts"),
    "episode/masked": (0.1, "Steps in which over 1% of the samples were episodes that failed: 20"),
    "tool/sql/errors": (8, "100% of a tool's calls fail (tool/sql/errors)"),
    "episode/worker_deaths": (2, "Environment workers that died or were stuck: 2"),
}


def test_every_rule_raises_its_alarm_and_no_other():
    assert alarms(run_of(*[HEALTHY] * 40)) == []
    assert len(ALARMING) + 1 == len(RULES)
    truncated = [{"step": step, **HEALTHY, "response/truncated": 0.9} for step in range(1, 21)]
    (of_distillation,) = alarms(Run(None, {"recipe.reward_coef": 0.0}, truncated))
    assert of_distillation["says"].startswith("90% of the student's responses are truncated")
    for metric, (value, says) in ALARMING.items():
        (alarm,) = alarms(run_of(*[HEALTHY] * 20, *[HEALTHY | {metric: value}] * 20))
        assert alarm["metric"] == metric and alarm["says"].startswith(says)


def test_what_cannot_be_otherwise_or_may_be_chance_is_no_alarm():
    alone = Run(
        None, {"schedule.samples_per_prompt": 1}, [{"step": step, **HEALTHY, "groups/mixed": 0} for step in range(9)]
    )
    assert alarms(alone) == []
    ungraded = HEALTHY | {"groups/mixed": 0, "reward/no_answer": 0.6, "response/truncated": 0.4}
    assert alarms(Run(None, {"recipe.reward_coef": 0.0}, [{"step": step, **ungraded} for step in range(9)])) == []
    unrewarded = [{"step": step, **HEALTHY, "reward/pass_rate": 0} for step in range(12)]
    assert alarms(Run(None, {"recipe.advantage": "confidence:confidence"}, unrewarded)) == []
    demonstrations = run_of(*[{"policy/entropy": 1.0}] * 20, *[{"policy/entropy": 0.1}] * 20)
    assert alarms(demonstrations) == []
    best, last = (
        {"eval/avg@8": value, "eval/avg@8/low": value - 0.1, "eval/avg@8/high": value + 0.1} for value in (0.5, 0.35)
    )
    assert alarms(run_of(HEALTHY | best, HEALTHY | last)) == []
    assert alarms(run_of(HEALTHY | best, HEALTHY | last | {"eval/avg@8/high": 0.39}))


def test_of_large_runs_whole_groups_are_chosen_and_held_out_prompts_with_all_of_their_responses(tmp_path, monkeypatch):
    runs = [read_run(record(tmp_path / name, prompts=40)) for name in ("one", "two")]
    everything = samples.choose_samples(runs)
    assert len(everything["rows"]) == everything["total"] == 2 * (3 + 2) * 40 * K
    monkeypatch.setattr(samples, "BYTES", 100_000)
    some = samples.choose_samples(runs)
    assert some["total"] == everything["total"] and 0 < len(some["rows"]) < everything["total"] / 2
    of_prompts = {}
    for number, kind, step, prompt, sample, *_ in some["rows"]:
        of_prompts.setdefault((kind, prompt), []).append((number, step, sample))
    for (kind, _), members in of_prompts.items():
        assert len(members) == 2 * K * (2 if kind == "eval" else 1)  # in both runs, at every evaluation
    assert {kind for kind, _ in of_prompts} == {"eval", "step"}


def test_what_is_damaged_or_of_another_version_is_said_and_the_rest_is_shown(run, tmp_path, capsys):
    folder = tmp_path / "run"
    shutil.copytree(run, folder)
    with (folder / "metrics.jsonl").open("a") as file:
        file.write('{"step": 4, "rew')
    (folder / "versions.json").write_text('{"megarl": "0.0.1"}')
    (folder / "config.yaml").write_text("run: {steps: 3}\nold_section: {key: 1}\n")
    main(["report", str(folder)])
    said = capsys.readouterr()
    assert (folder / "report.html").is_file() and str(folder / "report.html") in said.out
    assert (
        "metrics.jsonl:5 can't be read; unreadable lines are left out" in said.err
        and "was written by megarl 0.0.1" in said.err
    )
    assert len(said.err.splitlines()) == 2


def test_a_run_without_evaluation_or_samples_has_a_report(tmp_path):
    folder = record(tmp_path / "run", evaluated=())
    shutil.rmtree(folder / "samples")
    main(["report", str(folder), "--out", str(tmp_path / "page.html")])
    assert (tmp_path / "page.html").is_file()


def test_a_folder_without_a_run_that_got_anywhere_is_refused_in_one_line(run, tmp_path, capsys):
    (tmp_path / "empty").mkdir()
    (tmp_path / "begun").mkdir()
    for name in ("config.yaml", "versions.json"):
        shutil.copy(run / name, tmp_path / "begun")
    (tmp_path / "begun/metrics.jsonl").touch()
    (tmp_path / "evaluation").mkdir()
    (tmp_path / "evaluation/problems.jsonl").write_text("{}\n")
    (tmp_path / "evaluation/inputs.json").touch()
    for name, reason in {
        "nowhere": "is not a folder",
        "empty": "holds no run",
        "begun": "has no finished step yet",
        "evaluation": "holds an evaluation without a finished problem",
    }.items():
        with pytest.raises(UserError, match=f"{name} {reason}") as refused:
            read_run(tmp_path / name)
        assert "\n" not in str(refused.value)
    main(["report", str(tmp_path / "begun"), str(run), "--out", str(tmp_path / "page.html")])
    assert "left out: " in capsys.readouterr().err and (tmp_path / "page.html").is_file()


def test_a_report_replaces_nothing_but_a_page(run):
    before = (run / "metrics.jsonl").read_bytes()
    with pytest.raises(UserError, match="metrics.jsonl would replace a file that is not HTML"):
        command.main([str(run), "--out", str(run / "metrics.jsonl")], "megarl report")
    assert (run / "metrics.jsonl").read_bytes() == before


def test_without_plotly_one_line_says_what_to_install(run, monkeypatch):
    monkeypatch.setitem(sys.modules, "plotly", None)
    with pytest.raises(UserError, match="need plotly; pip install plotly"):
        command.main([str(run)], "megarl report")


def test_numbers_that_are_none_are_gaps(tmp_path):
    lines = [STEP | {"step": 1, "optim/loss": float("nan")}, STEP | {"step": 2, "optim/loss": 0.5}]
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    assert [metrics.get("optim/loss") for metrics in read_run(tmp_path).rows] == [None, 0.5]
