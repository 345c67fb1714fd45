"""However a run ends, all of its processes do, and the first cause is what is said."""

import signal
import time

import psutil
import pytest
import torch
from small_runs import gone, processes_of, start, write_config

from megarl.runtime.fork.startup import has_driver

pytestmark = pytest.mark.processes


@pytest.mark.full  # test_train.py kills a rank too
@pytest.mark.parametrize(
    ("failpoint", "said"),
    [
        ("rank 1 update 1", "rank 1 was killed by SIGKILL"),
        ("rank 1 update 1 raise", "rank 1: RuntimeError: MEGARL_FAILPOINT=rank 1 update 1 raise"),
    ],
)
def test_a_rank_that_dies_or_fails_ends_the_others_and_is_named(qwen2, tmp_path, failpoint, said):
    config = write_config(tmp_path, qwen2, 4, learner={"world_size": 2}, rollout={"max_response_tokens": 24})
    run = start(config, tmp_path / "run", failpoint=failpoint)
    _, output = run.communicate(timeout=300)
    assert run.returncode == 1
    (line,) = [line for line in output.splitlines() if line.startswith("megarl: error:")]
    assert said in line
    assert gone(tmp_path / "run", 10)


@pytest.mark.full
@pytest.mark.parametrize("placement", ["colocated", "disaggregated"])
def test_a_rank_that_dies_during_a_weight_sync_ends_the_run_before_any_sample(qwen2, tmp_path, placement):
    learner = {"world_size": 2, "pipeline_model_parallel_size": 2}
    rollout = {"max_response_tokens": 24, "bucket_mib": 1, "placement": placement}
    config = write_config(tmp_path, qwen2, 2, learner=learner, rollout=rollout)
    run = start(config, tmp_path / "run", failpoint="rank 1 weight_round 2")
    _, output = run.communicate(timeout=300)
    (line,) = [line for line in output.splitlines() if line.startswith("megarl: error:")]
    assert run.returncode == 1 and "rank 1 was killed by SIGKILL" in line
    assert gone(tmp_path / "run", 10)
    assert not [file for kind in ("samples", "rollouts") for file in (tmp_path / "run").glob(f"{kind}/*")]


@pytest.mark.fresh
@pytest.mark.full
@pytest.mark.parametrize("sent", [signal.SIGKILL, signal.SIGTERM])
def test_nothing_outlives_the_command_that_started_it(qwen2, tmp_path, sent):
    config = write_config(tmp_path, qwen2, 10_000, learner={"world_size": 2}, rollout={"max_response_tokens": 24})
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)  # as under nohup
    try:
        run = start(config, tmp_path / "run")
    finally:
        signal.signal(signal.SIGHUP, before)
    metrics = tmp_path / "run/metrics.jsonl"

    def steps() -> int:
        return metrics.read_text().count("\n") if metrics.exists() else 0

    while steps() < 3 and run.poll() is None:
        time.sleep(0.5)
    assert len(processes_of(tmp_path / "run")) >= 4, "command, ranks, engine"
    if torch.__version__.endswith("+cpu") or not has_driver():  # a fork's /proc keeps the environment of the command
        assert not [one for one in processes_of(tmp_path / "run") if "RANK" in one.environ()], "ranks are forks"
        (engine,) = [one for one in processes_of(tmp_path / "run") if "megarl.rollout.engines.worker" in one.cmdline()]
        assert "MEGARL_PROCESS" not in engine.environ(), "the engine is a fork"
    run.send_signal(signal.SIGHUP)
    done = steps()
    while steps() < done + 3 and run.poll() is None:
        time.sleep(0.5)
    assert run.poll() is None, "it ended with its terminal"
    run.send_signal(sent)
    assert gone(tmp_path / "run", 60), processes_of(tmp_path / "run")
    run.communicate()


@pytest.mark.fresh
@pytest.mark.full
def test_the_ranks_of_an_engine_end_with_it_even_one_that_is_stuck(qwen2, tmp_path):
    """On GPUs they would keep the memory that the next engine needs."""
    rollout = {"max_response_tokens": 24, "tensor_parallel_size": 2}
    run = start(write_config(tmp_path, qwen2, 10_000, rollout=rollout), tmp_path / "run")
    metrics = tmp_path / "run/metrics.jsonl"
    while not (metrics.exists() and metrics.read_text()) and run.poll() is None:
        time.sleep(0.5)
    children = psutil.Process(run.pid).children(recursive=True)
    ranks = [process for process in children if "Worker_TP" in " ".join(process.cmdline())]
    assert len(ranks) == 2
    ranks[1].suspend()
    ranks[1].parent().kill()
    assert len(psutil.wait_procs(ranks, 30)[0]) == 2
    run.kill()
    run.communicate()
    assert gone(tmp_path / "run", 60)
