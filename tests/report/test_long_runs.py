"""Of a run with many large sample files, `status` and the report read no more than of a shorter one."""

import json
from collections import Counter

import psutil
import pytest
from recorded_runs import K, record

from megarl.commands.report import held_out, samples
from megarl.commands.report.held_out import add_intervals
from megarl.commands.report.runs import read_run
from megarl.commands.report.sample_files import find_group, group_at
from megarl.commands.report.status import read_status
from megarl.samples.reader import SampleFile

PROMPTS = 40
TEXT = "So it is {0}. " * 150


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("runs")
    return {
        name: record(folder / name, steps, range(0, steps + 1, 2), ("a", "b"), text, PROMPTS)
        for name, steps, text in (("short", 24, TEXT), ("long", 120, TEXT), ("wordy", 24, TEXT * 2))
    }


@pytest.fixture(autouse=True)
def large(monkeypatch):
    monkeypatch.setattr(samples, "BYTES", 2_000_000)
    for module in (samples, held_out):
        monkeypatch.setattr(module, "WHOLE_BYTES", 1_000_000)


def bytes_read(work):
    before = psutil.Process().io_counters().read_chars
    work()
    return psutil.Process().io_counters().read_chars - before


@pytest.mark.parametrize("work", [lambda run: samples.choose_samples([run]), add_intervals])
def test_five_times_the_steps_take_no_more_reading(runs, work):
    short, long = (read_run(runs[name]) for name in ("short", "long"))
    assert 0 < bytes_read(lambda: work(long)) < 1.2 * bytes_read(lambda: work(short))


def test_status_reads_no_samples_without_an_alarm(runs):
    assert bytes_read(lambda: read_status(runs["long"])) < (runs["long"] / "samples/step_000001.jsonl").stat().st_size


def test_whole_groups_of_the_same_prompts_are_shown_from_all_over_both_runs(runs, monkeypatch):
    monkeypatch.setattr(samples, "BYTES", 6_000_000)
    shown = samples.choose_samples([read_run(runs[name]) for name in ("short", "wordy")])
    groups = Counter((kind, step, shown["prompts"][prompt][0]) for _, kind, step, prompt, *_ in shown["rows"])
    assert set(groups.values()) == {2 * K} and len({step for kind, step, _ in groups if kind == "step"}) == 24
    held = Counter(prompt for kind, _, prompt in groups if kind == "eval")
    assert set(held.values()) == {samples.EVALUATIONS} and {prompt[0] for prompt in held} == {"a", "b"}
    assert {0, 24} <= {step for kind, step, _ in groups if kind == "eval"}
    assert shown["is_estimate"] and shown["total"] == pytest.approx(2 * (24 + 2 * 13) * PROMPTS * K, rel=0.05)


def test_the_first_the_best_and_the_last_evaluation_have_intervals(runs):
    run = read_run(runs["long"])
    assert [result.name for result in add_intervals(run)] == ["a", "b"]
    assert [row["step"] for row in run.rows if f"eval/avg@{K}/low" in row] == [0, 4, 120]


def test_every_group_is_found_whatever_the_lengths_and_between_damaged_lines(tmp_path):
    shared = {"prompt": "?", "answer": "1", "status": "wrong", "reward": 0, "finish_reason": "stop", "tokens": 1}
    rows = [shared | {"prompt_id": str(i // 3), "sample": i, "response": "é" * (i * 37 % 101)} for i in range(60)]
    lines = [json.dumps(row, ensure_ascii=False) + "\n" + "{damaged\n" * (i % 7 == 0) for i, row in enumerate(rows)]
    (file := SampleFile(tmp_path / "rows", "eval", 0)).path.write_text("".join(lines) + '{"prompt_id": "20", "res')
    for wanted in range(21):
        start = find_group(file, lambda row, wanted=wanted: int(row.prompt_id) < wanted)
        assert [row.sample for row in group_at(file, start)[0]] == [*range(60)][3 * wanted : 3 * wanted + 3]
