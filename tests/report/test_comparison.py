"""Two evaluations compared by problem: in the page's data, and in a browser."""

import json
import re
import subprocess
from urllib.parse import unquote

import pytest
from browser import CHROMIUM
from recorded_runs import K, record
from stored_evaluations import evaluated

from megarl.cli import main
from megarl.commands.report import comparison
from megarl.commands.report.comparison import comparisons
from megarl.commands.report.held_out import add_intervals
from megarl.commands.report.runs import read_run
from megarl.study.statistics import t_quantile
from megarl.types import UserError

HOSTILE = "</script><img src=x onerror=console.error(1)>"
RIGHT = {"a": (4, 0), "b": (4, 1), "c": (3, 1), "d": (2, 2), "e": (0, 4), "f": (2, 1)}  # of 4, on each side
CLICKS = """<script type="module">
const until = async (selector) => {
  while (!document.querySelector(selector)) await new Promise((done) => setTimeout(done, 50));
};
await until("#problems td");
const listed = () => [...document.querySelectorAll("#problems td small")].map((node) => node.textContent);
const seen = { first: listed(), responses: [] };
for (const place of [0, 1, 2]) {
  document.querySelectorAll("#problems td button")[place].click();
  seen.responses.push([...document.querySelectorAll(".sides details[open]")].map((node) => node.textContent));
}
document.querySelector("#problems th:last-child button").click();
seen.reversed = listed();
document.title = encodeURIComponent(JSON.stringify(seen));
</script>"""


@pytest.fixture
def sides(tmp_path):
    """The second has its problems in another order, and so under other ids. Each has one that the other lacks."""
    folders = []
    for side, order in enumerate((RIGHT, reversed(RIGHT))):
        verdicts = {name: ["wrong"] * (4 - RIGHT[name][side]) + ["correct"] * RIGHT[name][side] for name in order}
        verdicts |= {f"only {side}": ["wrong"] * 4, "outage": ["error" if side else "correct"] * 4}
        problems = [(f"line {i}", f"{name} {HOSTILE}", statuses) for i, (name, statuses) in enumerate(verdicts.items())]
        folders.append(evaluated(tmp_path / f"side {side}", problems, response=f"by {side} {HOSTILE}"))
        (folders[-1] / "inputs.json").touch()
    return folders


def test_problems_are_paired_by_their_text_and_a_failed_grader_is_no_regression(sides):
    (compared,) = comparisons([*map(read_run, sides)])
    changes = [(after - before) / 4 for before, after in RIGHT.values()]
    mean = sum(changes) / 6
    half = t_quantile(5) * (sum((change - mean) ** 2 for change in changes) / 5 / 6) ** 0.5
    (of_set,) = compared["sets"]
    worst, best = (sum(changes) - 1) / 7, sum(changes) / 7  # with the problem that has no verdict on one side
    assert of_set["difference"] == f"{100 * mean:+.1f} [{100 * (worst - half):+.1f}, {100 * (best + half):+.1f}]"
    assert of_set["conclusion"] == "incomplete" and of_set["left_out"] == ["", "missing verdicts: 4"]
    assert (of_set["worse"], of_set["better"], compared["unpaired"], compared["unmeasured"]) == (4, 1, 2, 1)


def test_a_repeated_problem_counts_once_in_the_difference(tmp_path):
    differences = []
    for copies in (1, 5):
        for side in (0, 1):
            verdicts = {name: ["correct"] * RIGHT[name][side] + ["wrong"] * (4 - RIGHT[name][side]) for name in RIGHT}
            problems = [(f"{name}{copy}", name, verdicts[name]) for copy in range(copies) for name in RIGHT]
            (evaluated(tmp_path / f"{copies}/{side}", problems) / "inputs.json").touch()
        (compared,) = comparisons([read_run(tmp_path / f"{copies}/{side}") for side in (0, 1)])
        differences.append((compared["sets"][0]["difference"], compared["sets"][0]["problems"]))
    assert differences[0] == differences[1]


def test_problems_with_one_text_are_paired_by_id_and_scores_stand_in_for_accuracy(tmp_path):
    for side, names in enumerate(("xy", "yx")):
        evaluated(tmp_path / str(side), [(name, "Play.", ["scored"]) for name in names], reward=side - 0.5)
        (tmp_path / f"{side}/inputs.json").touch()
    (compared,) = comparisons([read_run(tmp_path / side) for side in "01"])
    assert [(problem["id"], problem["values"]) for problem in compared["problems"]] == [
        (name, (-0.5, 0.5)) for name in "yx"
    ]


def test_long_responses_leave_room_for_those_that_explain_the_largest_changes(sides, monkeypatch):
    monkeypatch.setattr(comparison, "BYTES", 6 * len(f"by 0 {HOSTILE}"))
    (compared,) = comparisons([*map(read_run, sides)])
    shown = {
        problem["prompt"][0]: [[row["status"] for row in rows] for rows in problem["responses"]]
        for problem in compared["problems"]
    }
    assert shown["a"] == shown["b"] == [["correct"], ["wrong"]] and shown["e"] == [["wrong"], ["correct"]]
    assert shown["d"] == [[], []]


def test_a_checkpoint_stands_for_its_evaluation_and_one_run_for_its_first_and_last(tmp_path):
    run = record(tmp_path / "run", steps=3, evaluated=(0, 1, 3))

    def steps(*folders):
        (compared,) = comparisons([*map(read_run, folders)])
        return [side["step"] for side in compared["sides"]], compared["sets"][0]["values"]

    assert steps(run) == ([0, 3], [0, 9 / 16])
    assert steps(run / "checkpoints/step_1", run) == ([1, 3], [3 / 16, 9 / 16])
    with pytest.raises(UserError, match="is not evaluated; first run megarl eval .*step_2$"):
        read_run(run / "checkpoints/step_2")


def test_a_run_has_the_evaluations_that_were_made_of_its_later_steps(tmp_path):
    run = record(tmp_path / "run", steps=3, evaluated=(0, 1))
    for name in ("step_000001", "step_000003", "models_other"):
        (evaluated(run / "evaluations" / name, [("a", "Why?", ["correct"])]) / "eval.json").write_text("{}")
    read = read_run(run)
    assert [(file.step, file.path.parent.name) for file in read.sample_files("eval")] == [
        (0, "samples"),
        (1, "samples"),
        (3, "step_000003"),
    ]
    assert read.remarks[-1].endswith(f"for those of megarl eval, name {run}/evaluations/step_000001")


def test_a_stage_of_an_earlier_release_begins_at_the_step_that_it_started_from(tmp_path):
    run = record(tmp_path / "stage", steps=3, evaluated=(1, 2, 3))
    first, *later = (run / "metrics.jsonl").read_text().splitlines(keepends=True)
    (run / "metrics.jsonl").write_text(first.replace('"step": 1', '"step": 0') + "".join(later))
    (run / "origin.json").write_text('{"checkpoint": "elsewhere", "step": 1}')
    (result,) = add_intervals(read_run(run))
    assert result.before.accuracy.value == 3 / (4 * K)


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.needs("chromium")
def test_a_reader_finds_the_worst_regressions_and_reads_both_responses_as_text(sides, tmp_path):
    main(["report", *map(str, sides), "--out", str(page := tmp_path / "page.html")])
    page.write_text(page.read_text() + CLICKS)
    command = [*CHROMIUM, "--dump-dom", "--virtual-time-budget=20000", f"--user-data-dir={tmp_path / 'profile'}"]
    done = subprocess.run([*command, page.as_uri()], capture_output=True, text=True, timeout=300)
    assert [line for line in done.stderr.splitlines() if "CONSOLE" in line] == [] and "<img" not in done.stdout
    seen = json.loads(unquote(re.search("<title>(.*?)</title>", done.stdout)[1]))
    assert seen["first"][:3] == ["line 5", "line 4", "line 3"] and seen["reversed"][0] == "line 1"
    for before, after in seen["responses"]:
        assert before.startswith("correct") and before.endswith(f"by 0 {HOSTILE}")
        assert after.startswith("wrong") and after.endswith(f"by 1 {HOSTILE}")
