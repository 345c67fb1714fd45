"""For random verdicts with abstentions and outages, every figure in every output equals a direct count, and missing
verdicts create no gain."""

import itertools
import json
import random
import re
from collections import Counter
from statistics import fmean
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from recorded_runs import STEP

from megarl.batch import Credit
from megarl.batches.batching import Rules, make_plan
from megarl.batches.samples import SelectedSamples
from megarl.commands.report.comparison import comparisons
from megarl.commands.report.eval_status import read_eval_status
from megarl.commands.report.held_out import add_intervals
from megarl.commands.report.runs import read_run
from megarl.commands.report.status import show_status
from megarl.config import parse_config, yaml12
from megarl.monitoring.eval_results import Summary
from megarl.monitoring.logger import RunLog, summary
from megarl.monitoring.metrics import evaluation_metrics, sample_metrics
from megarl.run.best_checkpoint import possibly_best
from megarl.run.metrics_file import read_metrics
from megarl.run.model_card import results_section
from megarl.samples.table import by_prompt, stored_samples
from megarl.study.records import _graded_set
from megarl.study.results import Answers
from megarl.study.runner import _result
from megarl.types import Prompt, RewardStatus, Rollout, Sample, SampleGroup

K = 3
STATUSES = {"right": "correct", "wrong": "wrong", "cut": "truncated", "crash": "error", "outage": "error"}
STATUSES |= {"abstains": "abstained"}
SEEDS = pytest.mark.parametrize("seed", range(12))


def drawn(rng, problems=6, outages=2.0):
    """The outcomes of each problem's samples in two sets. The first sample of a set has a verdict."""
    weights = [rng.random() * 6, 3, 1, 1, rng.choice([0, outages]), rng.choice([0, 2])]
    sets = {name: [rng.choices([*STATUSES], weights, k=K) for _ in range(problems)] for name in "ab"}
    for of_set in sets.values():
        of_set[0][0] = "wrong"
    return sets


def groups_of(sets):
    groups, ids = [], np.ones(2, np.int32)
    for name, of_set in sets.items():
        for number, outcomes in enumerate(of_set):
            samples = []
            for index, outcome in enumerate(outcomes):
                sample = Sample(
                    index, ids, np.zeros(2, np.float32), "", "stop", ids * 0, RewardStatus(STATUSES[outcome])
                )
                sample.caused_failure, sample.score = outcome == "crash", 0.0 if outcome == "crash" else None
                sample.extracted = sample.vote = {"right": "1", "wrong": str(2 + index % 2)}.get(outcome)
                samples.append(sample)
            groups.append(SampleGroup(Prompt(f"{name}/{number}", f"{name} {number}?", ids, "1", name), samples))
    return groups


def majority(outcomes):
    votes = Counter("1" if kind == "right" else index % 2 for index, kind in outcomes if kind in ("right", "wrong"))
    return fmean([vote == "1" for vote in votes if votes[vote] == max(votes.values())] or [0])


MEASURES = {
    f"avg@{K}": lambda outcomes: fmean(kind == "right" for _, kind in outcomes),
    f"pass@{K}": lambda outcomes: any(kind == "right" for _, kind in outcomes),
    f"maj@{K}": majority,
}


def counted(sets, metric, outage_as="outage"):
    """The mean over sets, and over their problems that have a verdict."""

    def judged(outcomes):
        kinds = (outage_as if kind == "outage" else kind for kind in outcomes)
        return [(index, kind) for index, kind in enumerate(kinds) if kind not in ("outage", "abstains")]

    return fmean(fmean(map(MEASURES[metric], filter(None, map(judged, of_set)))) for of_set in sets.values())


def count(sets, kind):
    return sum(outcomes.count(kind) for of_set in sets.values() for outcomes in of_set)


def shown(sets, metric=f"avg@{K}"):
    value, low, high = (counted(sets, metric, kind) for kind in ("outage", "wrong", "right"))
    return pytest.approx([value] if low == high == value else [value, low, high], abs=6e-4)


def numbers_in(text):
    return [float(number) for number in re.findall(r"\d\.\d{3}", text)]


def completed(rng, sets):
    """The outcomes, if the grader had given some verdict in place of each outage."""
    kinds = ["right"] * rng.choice([0, 1, 9]) + ["wrong"] * rng.choice([1, 9])
    fill = {
        name: [[rng.choice(kinds) if kind == "outage" else kind for kind in row] for row in rows]
        for name, rows in sets.items()
    }
    return fill


def recorded(folder, *evaluations):
    config = {"run": {"dir": str(folder), "steps": 9}, "model": {"path": "built-in"}, "data": {"train": "arithmetic"}}
    config = parse_config(config | {"eval": {"samples_per_prompt": K}})
    with RunLog(config, leads=True) as log:
        for step, sets in enumerate(evaluations):
            log.samples("eval", step, groups := groups_of(sets))
            log.step(step, (STEP if step else {}) | evaluation_metrics(groups))
    return config


@SEEDS
def test_a_steps_metrics_equal_a_direct_count(seed):
    sets = drawn(random.Random(seed))
    groups = groups_of(sets)
    credit = Credit(torch.zeros(len(groups) * K, dtype=torch.bool), torch.zeros(len(groups) * K))
    metrics = sample_metrics(Rollout(groups), make_plan(SelectedSamples(groups, credit), Rules(1, 1000)), 0)
    problems = [
        [kind == "right" for kind in row if kind not in ("outage", "abstains")] for row in sets["a"] + sets["b"]
    ]
    rates = [*map(fmean, filter(None, problems))]
    assert metrics["reward/pass_rate"] == pytest.approx(fmean(rates))
    assert metrics["reward/mean"] == pytest.approx(fmean(itertools.chain(*problems)))
    assert metrics["reward/pass_rate/a"] == pytest.approx(counted({"a": sets["a"]}, f"avg@{K}"))
    assert [metrics["groups/all_wrong"], metrics["groups/all_correct"]] == [rates.count(x) / len(rates) for x in (0, 1)]
    assert metrics["reward/undecided"] == (count(sets, "outage") + count(sets, "abstains")) / (len(groups) * K)


@SEEDS
def test_every_output_of_an_evaluation_equals_a_direct_count(seed, tmp_path, capsys):
    rng = random.Random(seed)
    before, after = drawn(rng), drawn(rng)
    config = recorded(tmp_path, before, after)
    first, last = read_metrics(tmp_path)
    card = yaml12.load(results_section([first, last]).split("```")[1].removeprefix("yaml"))["step 1"]
    stored = by_prompt(stored_samples(groups_of(after), "eval", None))
    (tmp_path / "eval.json").write_text(json.dumps(Summary(config, stored).as_json()))
    of_eval = read_eval_status(tmp_path, "dead").results["mean"]
    of_run = {name.removeprefix("eval/"): value for name, value in last.items()}
    for figures in (of_run, card, of_eval):
        for metric in MEASURES:
            assert figures[metric] == pytest.approx(counted(after, metric), abs=1e-4)
        for metric, (end, kind) in itertools.product([*MEASURES][:2], {"min": "wrong", "max": "right"}.items()):
            assert figures.get(f"{metric}/{end}", figures[metric]) == pytest.approx(
                counted(after, metric, kind), abs=1e-4
            )
        assert figures.get("missing_verdicts", 0) == count(after, "outage")
        assert figures.get("abstentions", 0) == count(after, "abstains")
    for _ in range(20):
        metric = f"maj@{K}"
        low, high = (of_run.get(f"{metric}/{end}", of_run[metric]) for end in ("min", "max"))
        assert low - 1e-9 <= counted(completed(rng, after), metric) <= high + 1e-9

    line = capsys.readouterr().out.rpartition("evaluation after step 1:")[2]
    assert numbers_in(line.partition("pass@")[0]) == shown(after)
    assert (f"missing verdicts: {count(after, 'outage')}" in line) == bool(count(after, "outage"))
    cells = [next(iter(column.cells)) for column in summary(config, first, last, 0, 0).columns[1:]]
    assert [*map(numbers_in, cells)] == [shown(before), shown(after)]
    (tmp_path / "eval.json").unlink()
    show_status(tmp_path, as_json=False)
    status = re.search(rf"avg@{K} (.*?) -> (.*?), pass@", capsys.readouterr().out)
    assert [*map(numbers_in, status.groups())] == [shown(before), shown(after)]
    progress = _result(SimpleNamespace(config=config, folder=tmp_path))
    assert [*map(numbers_in, progress.split("->"))] == [shown(before), shown(after)]
    assert ("missing verdicts" in progress) == bool(count(before, "outage") + count(after, "outage"))
    for result in add_intervals(read_run(tmp_path)):
        assert numbers_in(str(result.after.accuracy)) == shown({result.name: after[result.name]})
    answers = Answers({name: _graded_set([rows for rows in stored if rows[0].set == name]) for name in after})
    assert answers.avg.mean() == pytest.approx(counted(after, f"avg@{K}")) and numbers_in(
        str(answers.figure(1))
    ) == shown(after)
    assert answers.solved.mean() == pytest.approx(counted(after, f"pass@{K}"))


@SEEDS
def test_an_outage_creates_no_gain_and_no_loss(seed, tmp_path):
    """Both evaluations have the same responses. Each loses the verdicts that make the second look better, or worse."""
    rng = random.Random(seed)
    truth, lost = drawn(rng, problems=60, outages=0), rng.sample([("right",), ("wrong", "cut")], 2)
    sides = [
        {
            name: [["outage" if kind in kinds and rng.random() < 0.7 else kind for kind in row] for row in rows]
            for name, rows in truth.items()
        }
        for kinds in lost
    ]
    recorded(tmp_path, *sides)
    run = read_run(tmp_path)
    (compared,) = comparisons([run])
    assert {result.gain.conclusion for result in add_intervals(run)} == {"incomplete"}
    assert {of_set["conclusion"] for of_set in compared["sets"]} == {"incomplete"}
    assert all(row[f"eval/avg@{K}/low"] <= counted(truth, f"avg@{K}") <= row[f"eval/avg@{K}/high"] for row in run.rows)


@SEEDS
@pytest.mark.parametrize("metric", ["auto", "eval/score", f"eval/a/pass@{K}"])
def test_the_best_checkpoint_is_kept_whatever_the_missing_verdicts_were(seed, metric):
    rng = random.Random(seed)
    evaluations = [drawn(rng, outages=0.5) for _ in range(6)]

    def kept(of_steps):
        rows = [{"step": step} | evaluation_metrics(groups_of(sets)) for step, sets in enumerate(of_steps)]
        steps = set()
        for row in rows:  # as a run prunes, after each step
            steps = possibly_best(metric, rows, steps | {row["step"]})
        return steps

    possible = kept(evaluations)
    for _ in range(3):
        (best,) = kept([completed(rng, sets) for sets in evaluations])  # abstentions leave one
        assert best in possible
