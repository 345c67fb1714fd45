"""megarl train with ranks and vLLM's GPU workers on emulated GPUs. The oracle replays each job."""

import re
from pathlib import Path

import emulated_gpu
import pytest
from jobs import JOBS, QUICK, faults_of
from planted_bugs import BUGS, STALL, VARIABLE

pytestmark = pytest.mark.processes


@pytest.fixture
def faults(emulated, shared_folder, tmp_path):
    (cache := shared_folder / "job models").mkdir(exist_ok=True)
    return lambda job, **variables: "\n".join(faults_of(job, tmp_path / "job", cache, **variables))


@pytest.mark.parametrize("name", [pytest.param(name, marks=() if name in QUICK else pytest.mark.full) for name in JOBS])
def test_a_job_is_healthy_and_learns_what_the_oracle_does(faults, name):
    if "qwen4" in JOBS[name].model and emulated_gpu.HAS_CPU_WHEEL:
        pytest.skip("needs vLLM 0.36: make test-current")
    assert not (found := faults(JOBS[name])), found


@pytest.mark.full
@pytest.mark.parametrize("bug", [name for name, bug in BUGS.items() if bug.case in JOBS])
def test_a_planted_gpu_only_bug_fails_a_job(faults, bug):
    job = JOBS[BUGS[bug].case]
    if BUGS[bug].caught_by == STALL:
        job = job._replace(settings=f"{job.settings} rollout.stall_seconds=10")
    found = faults(job, MEGARL_TEST_HOOK=str(Path(__file__).with_name("planted_bugs.py")), **{VARIABLE: bug})
    assert re.search(BUGS[bug].caught_by, found or "nothing failed"), found
