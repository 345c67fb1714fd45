"""References as data sets write them, the documented vetoes, the plain library, and the report before a run."""

import re
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from reference_forms import RIGHT, WRONG

from megarl.config import parse_config
from megarl.data.problems import Problem, Problems
from megarl.loop.preflight import check_reward
from megarl.rewards.boxes import boxed_answer
from megarl.rewards.extraction import lenient_answer
from megarl.rewards.math import fast_verdict, math_verify_verdict, plain, reference_answer
from megarl.rewards.math.guards import guard
from megarl.rewards.pool import RewardPool
from megarl.rewards.references import report_unmatchable
from megarl.types import Prompt, UserError

PAGE = Path(__file__).parents[3] / "docs" / "math_grader.md"
VETOES = re.findall(r"`([^`]+)` for `([^`]+)`", PAGE.read_text().partition("## Vetoes")[2].partition("\n## ")[0])
PIECES = [*"{}()[]$,;=<_^|.:!%&+-/*'\" \n0123xkAei元", r"\boxed{", r"\text{", r"\frac", r"\pm", r"\{", r"\}", r"\\"]
PIECES += [r"\in", r"\approx", r"\le", "(a)", "(b)", " and ", " or ", "The answer is ", " kg", "####", "Z", " for any "]
TEXTS = st.lists(st.sampled_from(PIECES), max_size=12).map("".join)


def is_accepted(answer, reference):
    verdict = fast_verdict(answer, reference)
    return not guard(answer) and math_verify_verdict(answer, reference) if verdict is None else verdict


def problems(*references):
    return Problems(Problem(f"set:{row}", "?", reference, "set") for row, reference in enumerate(references, 1))


def test_right_answers_to_references_in_any_form_are_accepted():
    assert [pair for pair in RIGHT if not is_accepted(*pair)] == []


def test_their_near_misses_are_rejected():
    assert [pair for pair in WRONG if is_accepted(*pair)] == []


def test_math_verify_accepts_every_documented_veto_and_we_reject_it():
    assert len(VETOES) >= 12
    assert [pair for pair in VETOES if not plain.verdict(rf"\boxed{{{pair[0]}}}", pair[1]) or is_accepted(*pair)] == []


@settings(max_examples=300, derandomize=True, deadline=None, database=None)
@given(TEXTS, TEXTS)
def test_no_text_makes_extraction_or_the_fast_path_raise(text, reference):
    for answer in (boxed_answer(text), lenient_answer(text), text):
        assert fast_verdict(answer or "", reference) in (True, False, None)
    assert fast_verdict(reference_answer(reference), reference) is True


@pytest.mark.parametrize("padded", ["1" + " " * 499 + "z", "answer" + "\n" * 499 + "z", "1 and " * 4000])
def test_runs_of_spaces_and_conjunctions_are_no_answer(padded):
    assert not fast_verdict("5", padded) and not fast_verdict(padded, "5")


@pytest.mark.processes
def test_a_long_worked_solution_is_a_reference():
    solution = r"Since $5! = 120$ and $\sum_k k$ is small, " * 200 + r"the length is $\boxed{\sqrt{12}}$."
    with RewardPool() as pool:
        reference = pool.reference(Prompt("1", "?", np.zeros(0), solution, "set"))
        verdicts = pool.grade([(rf"\boxed{{{n}\sqrt3}}", reference, False) for n in (2, 3)])
    assert [verdict.status for verdict in verdicts] == ["correct", "wrong"]


@pytest.mark.processes
def test_the_plain_library_reads_whole_responses_and_its_timeout_is_a_wrong_answer():
    items = [("So it is 0.333333", "1/3"), (r"$\sqrt{12}$", r"2\sqrt3"), ("2", r"2\sqrt3"), ("$9^{9^{9^9}}$", "x+1")]
    with RewardPool(reward="math_verify", cpu_seconds=1.0) as pool:
        verdicts = pool.grade([(*item, False) for item in items])
    assert [verdict.status for verdict in verdicts] == ["correct", "correct", "wrong", "wrong"]


@pytest.mark.parametrize(
    ("reward", "good", "bad", "reason"),
    [
        ("math", "x+1", r"\frac{1}{2", "unbalanced"),
        ("math", "So it is $5$.", '{"a": 1}', "mapping"),
        ("math", r"\frac{1}{2}", "\frac{1}{2}", "escape character"),
        ("math", "4 + 1 = 5\n#### 5", "Any odd number that is not a prime will do.", "verbatim"),
        ("math", "2^{10}", "2^{2^{2^n}}", "tower"),
        ("countdown", "3, 3, 8, 8 = 24", "1, 1, 1, 1 = 24", "no expression"),
        pytest.param("math_verify", r"2\sqrt3", "It is 7, reached at 2.", "own answer", marks=pytest.mark.processes),
    ],
)
def test_a_reference_that_cannot_be_matched_is_reported_by_its_row(reward, good, bad, reason):
    (warning,) = report_unmatchable(reward, "train", problems(good, bad, good))
    assert warning.startswith("set:2 (data.train)") and reason in warning and "nor 0 more of 2" in warning


def test_a_source_that_mostly_cannot_be_matched_is_refused_from_a_sample():
    rows = problems(*(f'{{"value": {n}}}' for n in range(20_000)))
    with pytest.raises(UserError, match="mapping.* 4999 more of 5000 sampled"):
        report_unmatchable("math", "train", rows)


def test_the_check_before_a_run_accepts_worked_solutions_and_warns_of_the_rest(capsys):
    config = parse_config({"model": {"path": "built-in"}, "data": {"train": "arithmetic"}})
    check_reward(config, "train", {"train": problems("2 + 3 = 5\n#### 5", r"It is $\boxed{x}$.", r"\frac{1}{2")})
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("megarl: warning: set:3 (data.train): reward.name=math can't match")


@pytest.mark.parametrize("reward", ["math", "countdown"])
def test_distillation_needs_answers_only_to_evaluate_or_to_filter(reward):
    values = {"model": {"path": "built-in", "reference": "built-in"}, "reward": {"name": reward}}
    values["data"] = {"train": "prompts.jsonl", "answer_key": None}
    config, rows = parse_config(values | {"recipe": "on_policy_distillation"}), problems("", "")
    check_reward(config, "train", {"train": rows})
    with pytest.raises(UserError, match="name their column, or remove data.eval$"):
        check_reward(config, "train", {"train": rows, "eval": rows})
    filtering = parse_config(values | {"recipe": {"name": "on_policy_distillation", "group_filter": "all_correct"}})
    with pytest.raises(UserError, match="name their column$"):
        check_reward(filtering, "train", {"train": rows})
