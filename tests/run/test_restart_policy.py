"""Which failures the first node answers with a restart."""

import json
import time

import pytest

from megarl.learner.checks.mismatch_limits import MismatchError
from megarl.learner.trainable import Diverged
from megarl.monitoring.alarms import Spike
from megarl.rollout.weight_sync.transfer import DamagedWeights, WeightTransferError, WrongWeights
from megarl.run.stopping import END_TIME
from megarl.run.supervision.health import fault_of_node
from megarl.run.supervision.node_ranks import first_cause
from megarl.run.supervision.restarts import UNAVAILABLE, Restarts
from megarl.run.supervision.suspects import Suspects
from megarl.runtime.distributed.outcomes import OUTCOMES, Outcome, read_outcomes
from megarl.runtime.distributed.rank import LOST_A_RANK, RanksMissing, report_error
from megarl.types import UserError

CRASH = Outcome(1, "a crash", is_final=False)
OF_THE_PROGRAM = [
    ": OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB",
    ": AcceleratorError: CUDA error: out of memory",
    ": RuntimeError: CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling cublasCreate(handle)",
    ": AcceleratorError: CUDA error: device-side assert triggered",
    ": RuntimeError: CUDA error: no kernel image is available for execution on the device",
    ": ModuleNotFoundError: No module named 'flash_attn'",
    ": KeyError: 'logits'",
    " was killed by SIGKILL, probably out of memory (of 512.0 GiB)",
    " was killed by SIGSEGV",
]


@pytest.fixture
def restarts(tmp_path):
    restarts = Restarts(2)
    restarts.run_folder = tmp_path
    return restarts


def after_steps(restarts, steps):
    lines = [json.dumps({"step": step}) + "\n" for step in range(1, steps + 1)]
    (restarts.run_folder / "metrics.jsonl").write_text("".join(lines))
    return restarts.refusal(CRASH)


def test_any_number_of_restarts_may_follow_progress(restarts):
    assert [after_steps(restarts, steps) for steps in range(1, 20)] == [None] * 19


def test_repeating_steps_up_to_the_same_crash_is_no_progress(restarts):
    *allowed, end = (after_steps(restarts, steps) for steps in (7, 5, 7))
    assert allowed == [None, None] and end == (1, "a crash; MAX_RESTARTS=2 restarts made no progress", True)


def test_a_crash_after_a_request_to_stop_is_not_retried(restarts):
    (restarts.run_folder / "STOP").touch()
    assert after_steps(restarts, 1).status == UNAVAILABLE


def test_a_crash_just_before_the_time_limit_asks_for_a_requeue(restarts, monkeypatch):
    monkeypatch.setenv(END_TIME, str(int(time.time()) + 4 * 3600))
    assert after_steps(restarts, 1) is None
    monkeypatch.setattr(time, "time", lambda now=time.time(): now + 3.9 * 3600)  # noqa: B008
    assert after_steps(restarts, 2).status == UNAVAILABLE


def test_a_verdict_on_any_node_outweighs_what_it_causes_on_the_others():
    lost, verdict = Outcome(4, "lost a rank", False), Outcome(1, "NaN", True)
    assert first_cause([lost, CRASH, verdict]) == verdict and first_cause([lost, CRASH]) == CRASH
    assert first_cause([Outcome(0, "", True), CRASH]) == CRASH


@pytest.mark.parametrize(
    ("error", "is_final"),
    [
        *((kind, True) for kind in (UserError, KeyboardInterrupt, Diverged, Spike, MismatchError)),
        *((kind, True) for kind in (WrongWeights, DamagedWeights)),
        *((kind, False) for kind in (RuntimeError, RanksMissing, WeightTransferError)),
    ],
)
def test_a_rank_tells_whether_its_error_rules_out_a_restart(error, is_final, tmp_path, monkeypatch):
    from megarl import cli

    def fail(arguments):
        raise error("why")

    monkeypatch.setenv(OUTCOMES, str(tmp_path))
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setattr(cli, "_parse", fail)
    monkeypatch.setattr(cli.os, "_exit", lambda status: (_ for _ in ()).throw(SystemExit(status)))
    with pytest.raises(SystemExit) as ended:
        cli.main(["train"])
    (outcome,) = read_outcomes(tmp_path)
    assert (outcome.status, outcome.is_final) == (ended.value.code, is_final)


@pytest.mark.processes
def test_a_node_that_has_lost_a_gpu_fails_its_health_check(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setattr("megarl.run.supervision.health.RETRY_SECONDS", 0)
    assert fault_of_node(0, "true") is None
    assert fault_of_node(8, "") == "the check of its GPUs exited with 1: only 0 of its 8 GPUs are usable"


@pytest.mark.parametrize(("step_minutes", "restarts_again"), [(1, True), (40, False)])
def test_no_restart_begins_without_time_for_a_step(restarts, monkeypatch, step_minutes, restarts_again):
    monkeypatch.setenv(END_TIME, str(int(time.time()) + 35 * 60))
    (restarts.run_folder / "metrics.jsonl").write_text(json.dumps({"step": 1, "time/step": 60.0 * step_minutes}) + "\n")
    end = restarts.refusal(CRASH)
    assert end is None if restarts_again else end.status == UNAVAILABLE


@pytest.mark.parametrize(
    ("failed_nodes", "cause", "benched", "faulty"),
    [
        ([[1], [1]], "a crash", [1], 1),
        ([[1], [2], [1]], "a crash", [], None),
        ([[1], [1], [2], [2]], "a crash", [1, 2], None),
        ([[0, 1], [0, 1]], "a crash", [], None),
        ([[0], [0]], "KeyError", [], None),
        ([[0], [0]], "CUDA error: uncorrectable NVLink error", [0], 0),
        ([[0], [0]], "rank 0: rollout engine 3: CUDA error: uncorrectable ECC error", [], None),
        ([[1], [1], [2], [2], [1], [1]], "a crash", [2, 1], None),
        ([[1], [1]], "rank 8: DistBackendError: NCCL error in: a.cpp, unhandled system error", [1], 1),
        *(([[node], [node]], f"rank {node}{cause}", [], None) for cause in OF_THE_PROGRAM for node in (0, 1)),
    ],
)
def test_a_node_is_blamed_only_for_failures_that_no_other_has(failed_nodes, cause, benched, faulty):
    suspects = Suspects()
    for failed in failed_nodes:
        suspects.record({node: Outcome(1 if node in failed else LOST_A_RANK, cause, False) for node in range(3)})
    assert (suspects.benched, suspects.faulty) == (benched, faulty)


def test_an_oom_that_nccl_names_in_its_last_line_is_not_the_nodes_fault(tmp_path, monkeypatch):
    monkeypatch.setenv(OUTCOMES, str(tmp_path))
    monkeypatch.setenv("RANK", "8")
    report_error("DistBackendError: NCCL error, unhandled cuda error\nLast error:\nCuda failure 2 'out of memory'", "")
    suspects = Suspects()
    for _ in range(4):
        suspects.record({1: read_outcomes(tmp_path)[0]})
    assert suspects.benched == []


@pytest.mark.processes
def test_a_health_check_that_is_not_installed_blames_no_node(capsys):
    assert fault_of_node(0, "no-such-diagnosis -r 1") is None and "command not found" in capsys.readouterr().err


@pytest.mark.parametrize(
    "effect", ["rank 0: the process group of ranks and engines failed", "rank 0 was killed by SIGABRT"]
)
def test_a_killed_rank_counts_against_its_node_however_the_others_end(effect):
    suspects = Suspects()
    suspects.record({0: Outcome(1, effect, False), 1: Outcome(1, "rank 1 was killed by SIGKILL", False)})
    suspects.record({1: CRASH})
    assert suspects.benched == [1]
