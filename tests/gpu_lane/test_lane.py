"""The learner's GPU branch, emulated, against the CPU in float32. lane_checks.py lists what each case checks."""

import re

import pytest
from jobs import JOBS
from lane_cases import FULL, QUICK
from planted_bugs import BUGS, edit

pytestmark = pytest.mark.processes
QUICK_BUG = "the output layer's gradient is overwritten"
OURS = [name for name, bug in BUGS.items() if bug.case not in JOBS]


@pytest.mark.parametrize("case", [*QUICK, *(pytest.param(case, marks=pytest.mark.full) for case in FULL)])
def test_the_emulated_gpu_learns_what_the_cpu_does(lane, case):
    answer = lane(case)
    assert "failure" not in answer, answer["failure"]
    errors = (f"{what} {error:.4f} {name}" for what, (error, name) in answer["errors"].items())
    print(f"emulated {case}:", *errors)


@pytest.mark.parametrize("bug", [pytest.param(bug, marks=[] if bug == QUICK_BUG else pytest.mark.full) for bug in OURS])
def test_a_planted_gpu_only_bug_fails_the_lane(lane, bug):
    failure = lane(BUGS[bug].case, bug).get("failure", "nothing failed")
    assert re.search(BUGS[bug].caught_by, failure.strip().splitlines()[-1]), failure


def test_every_planted_bug_still_has_its_text():
    assert all(compile(edit(name), name, "exec") for name in BUGS)
