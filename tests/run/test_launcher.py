"""How many ranks a machine gets and with what, by functions of plain values."""

import os
from types import SimpleNamespace

import pytest
from advised import alternatives

from megarl.config import LearnerConfig, load_config
from megarl.run.launcher import rank_count, rank_environment
from megarl.run.supervision.torchrun import RankLogs, first_cause
from megarl.types import UserError


@pytest.mark.parametrize(
    ("world_size", "size", "gpus", "ranks"),
    [
        (None, 2, 0, 2),  # no GPU: one model
        (3, 1, 0, 3),
        (None, 1, 8, 8),  # all GPUs
        (None, 2, 8, 8),
        (None, 3, 8, 6),  # as many whole models as fit
        (2, 2, 8, 2),
        (None, 1, 1, 1),
    ],
)
def test_a_machine_gets_the_ranks_asked_for_or_all_that_it_has_gpus_for(world_size, size, gpus, ranks):
    learner = LearnerConfig(world_size=world_size, tensor_model_parallel_size=size)
    assert rank_count(learner, gpus) == ranks


@pytest.mark.parametrize(("world_size", "words"), [(9, "learner.world_size=9"), (None, "parallel_size=3")])
def test_more_ranks_than_gpus_are_refused(world_size, words):
    learner = LearnerConfig(world_size=world_size, pipeline_model_parallel_size=3)
    with pytest.raises(UserError, match=f"{words} is more than this machine's 2 GPUs; use a layout of megarl plan"):
        rank_count(learner, 2)


@pytest.mark.parametrize("gpus", [1, 3, 4])
@pytest.mark.parametrize("name", ["qwen3_4b", "qwen3_32b", "qwen3_235b_a22b", "moonlight_16b_a3b"])
def test_the_advice_for_fewer_gpus_is_accepted(name, gpus):
    with pytest.raises(UserError) as refused:
        rank_count(load_config(name).learner, gpus)
    (advised,) = alternatives(str(refused.value))
    assert rank_count(load_config(name, advised).learner, gpus) <= gpus


def test_ranks_share_the_cores_of_a_gpu_machine_and_take_one_thread_each_on_cpus():
    threads = {gpus: rank_environment(8, gpus, 96)["OMP_NUM_THREADS"] for gpus in (0, 8)}
    assert threads == {0: "1", 8: "12"}
    assert rank_environment(8, 8, 4)["OMP_NUM_THREADS"] == "1"


@pytest.mark.parametrize(
    "ends",  # exit code and second of each rank; the last is the cause
    [
        [(4, 0), (-15, 0), (1, 0)],
        [(4, 0), (1, 0), (-9, 0)],
        [(-9, 30), (1, 0)],  # the first hung in a collective until torchrun killed it
        [(-9, 0), (3, 0)],
        [(-15, 0), (75, 0)],
    ],
)
def test_the_rank_that_took_the_others_down_is_blamed(ends):
    failures = {rank: SimpleNamespace(exitcode=code, timestamp=when) for rank, (code, when) in enumerate(ends)}
    assert first_cause(failures) == (len(ends) - 1, ends[-1][0])


def test_the_folders_of_the_ranks_logs_follow_the_umask(tmp_path):
    before = os.umask(0o027)
    try:
        RankLogs(log_dir=str(tmp_path)).reify({0: {}, 1: {}})
    finally:
        os.umask(before)
    assert {path.stat().st_mode & 0o777 for path in tmp_path.rglob("*")} == {0o750}


@pytest.mark.parametrize(("placement", "interfaces"), [("colocated", "lo"), ("ray", "^docker,lo")])
def test_nccl_stays_on_loopback_unless_engines_are_on_ray(placement, interfaces, tmp_path, monkeypatch):
    from megarl.config import load_config
    from megarl.run.launcher import launch

    monkeypatch.setattr("os.environ", environment := {})
    monkeypatch.setattr("megarl.run.supervision.torchrun.run_ranks", lambda *_: None)
    launch(load_config("quickstart", [f"run.dir={tmp_path}", f"rollout.placement={placement}"]), [], None)
    assert environment["NCCL_SOCKET_IFNAME"] == interfaces
