"""A row whose ground truth is its tests isn't stored again with every response."""

import numpy as np

from megarl.config import load_config
from megarl.data.problems import Problem
from megarl.run.eval_store import EvaluationFolder
from megarl.samples.table import as_line, stored_samples
from megarl.types import Sample, SampleGroup


def stored(answer):
    prompt, one = Problem("row", "Count.", answer, "rows").as_prompt(), np.zeros(1)
    (row,) = stored_samples([SampleGroup(prompt, [Sample(0, one, one, "1", "stop", one)])], "eval", 1)
    return prompt, row


def test_only_a_very_long_ground_truth_is_shortened():
    assert stored("1" * 65_536)[1].answer == "1" * 65_536
    _, row = stored("1" * 2**24)
    assert row.answer == "1" * 1000 + "\n[16776216 characters left out]" and len(as_line(row)) < 2000


def test_an_evaluation_resumes_with_the_shortened_ground_truth_or_the_whole(tmp_path):
    folder = EvaluationFolder(load_config("quickstart", [f"run.dir={tmp_path}", "eval.samples_per_prompt=1"]))
    prompt, row = stored("1" * 100_000)
    for answer in (row.answer, prompt.answer):
        row.answer = answer
        assert folder._groups_of([(1, row)], [prompt]) == [[row]]
