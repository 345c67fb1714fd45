"""launch/torchrun.sh restarts its ranks on the test cluster. Scripted ranks fail in every way, and real ones resume."""

import json
import signal
import sys
import time
from pathlib import Path

import pytest
import stranger
import torch
from cluster import NEEDS, Cluster
from safetensors.torch import load_file
from small_runs import metrics_of
from waiting import wait_until

from megarl.run.attempts import read_attempts
from megarl.run.supervision.restarts import UNAVAILABLE

pytestmark = [pytest.mark.processes, pytest.mark.full, NEEDS]
SFT = """
run: {steps: 12, checkpoint_every: 2}
model: {path: built-in}
data: {train: rows.jsonl, max_prompt_tokens: 16}
schedule: {prompts_per_step: 4}
rollout: {max_response_tokens: 24}
"""


@pytest.fixture
def cluster(tmp_path):
    """Two hosts and a spare."""
    with Cluster(tmp_path, 3) as cluster:
        yield cluster


def scripted(cluster, script, hosts=(0, 1, 2), **variables):
    python = cluster.folder / "python"
    python.write_text(f'#!/bin/sh\nexec {sys.executable} {Path(__file__).with_name("scripted_rank.py")} "$@"\n')
    python.chmod(0o755)
    variables |= {"PYTHON_EXEC": python, "SCRIPT": json.dumps(script)}
    return [cluster.launch(host, "train", "x.yaml", **variables) for host in hosts]


def starts(cluster):
    """Attempt, node, rank and whether it got --resume."""
    rows = [line.split() for file in cluster.shared.glob("starts") for line in file.read_text().splitlines()]
    assert len({launch for *_, launch in rows}) <= 1
    return sorted((int(attempt), int(node), int(rank), resume == "True") for attempt, node, rank, resume, _ in rows)


def said(cluster):
    return "".join(log.read_text() for log in sorted(cluster.folder.glob("node*.log")))


def statuses(cluster, nodes, seconds=300):
    wait_until(lambda: all(node.poll() is not None for node in nodes), seconds)
    print(said(cluster))
    return [node.returncode for node in nodes]


def test_crashes_restart_in_place_and_resume_only_a_run_that_this_launch_began(cluster):
    nodes = scripted(cluster, {"0 1": "crash", "1 0": "claim 3"})
    assert statuses(cluster, nodes) == [0, 0, 0]
    assert starts(cluster) == [(attempt, node, node, attempt == 2) for attempt in range(3) for node in range(2)]
    assert "restart 1, after node 1 (node1): rank 1 was killed by SIGKILL" in said(cluster)


@pytest.mark.parametrize(
    ("script", "status"), [({"0 1": "2"}, 2), ({"0 0": "75", "0 1": "75"}, 75), ({"0 0": "4", "0 1": "verdict"}, 1)]
)
def test_an_error_of_the_user_a_stop_and_a_verdict_are_not_retried(cluster, script, status):
    assert statuses(cluster, scripted(cluster, script, hosts=(0, 1))) == [status, status]
    assert len(starts(cluster)) == 2


def test_one_node_restarts_a_limited_number_of_times(cluster):
    script = dict.fromkeys(("0 0", "1 0", "2 0"), "3")
    nodes = scripted(cluster, script, hosts=[0], NNODES=1, SPARE_NODES=0, MAX_RESTARTS=1)
    assert statuses(cluster, nodes) == [3] and len(starts(cluster)) == 2
    assert "MAX_RESTARTS=1 restarts made no progress" in said(cluster)


def test_a_spare_replaces_a_node_that_fails_its_health_check(cluster):
    nodes = scripted(cluster, {"0 1": "1"}, HEALTH_CHECK='[ "$(hostname)" != node1 ] || { echo too hot; false; }')
    assert statuses(cluster, nodes) == [0, UNAVAILABLE, 0]
    assert starts(cluster)[2:] == [(1, 0, 0, False), (1, 2, 1, False)]
    assert "node 1 (node1) failed its health check: HEALTH_CHECK exited with 1: too hot" in said(cluster)


def test_a_spare_replaces_a_node_that_keeps_failing(cluster):
    assert statuses(cluster, scripted(cluster, {"0 1": "crash", "1 1": "crash"})) == [0, 0, 0]
    assert starts(cluster)[4:] == [(2, 0, 0, False), (2, 2, 1, False)]


def test_a_spare_that_has_failed_earlier_replaces_a_node_that_fails_now(cluster):
    script = dict.fromkeys(("0 1", "1 1", "2 2", "3 2"), "crash")
    assert statuses(cluster, scripted(cluster, script, MAX_RESTARTS=4), 600) == [0, 0, 0]
    assert [node for _, node, rank, _ in starts(cluster) if rank] == [1, 1, 2, 2, 1]


@pytest.mark.skipif(torch.version.cuda is not None, reason="needs torch's CPU build")
def test_a_gpu_job_with_torchs_cpu_build_ends_with_that_cause_and_marks_no_node(cluster):
    marks = {"MEGARL_FAULTY_NODES": cluster.shared / "faulty-", "SLURMD_NODENAME": "name"}
    nodes = scripted(cluster, {}, (0, 1), SLURM_GPUS_ON_NODE=2, CUDA_VISIBLE_DEVICES="0,1", **marks)
    assert statuses(cluster, nodes) == [2, 2] and not (cluster.shared / "faulty-name").exists()
    assert said(cluster).count("is a CPU-only build") == 2


def test_without_a_spare_a_node_that_keeps_failing_is_marked_and_the_launch_asks_for_others(cluster):
    marks = {"MEGARL_FAULTY_NODES": cluster.shared / "faulty-", "SLURMD_NODENAME": "name"}
    nodes = scripted(cluster, {"0 1": "crash", "1 1": "crash"}, (0, 1), SPARE_NODES=0, MAX_RESTARTS=1, **marks)
    assert statuses(cluster, nodes) == [UNAVAILABLE] * 2 and (cluster.shared / "faulty-name").exists()
    assert "node 1 has caused each of the latest failures" in said(cluster)


def test_a_node_with_fewer_gpus_than_it_was_given_is_replaced_at_the_first_launch(cluster):
    nodes = [
        *scripted(cluster, {}, (0, 2)),
        *scripted(cluster, {}, [1], SLURM_GPUS_ON_NODE=2, CUDA_VISIBLE_DEVICES="0,1"),
    ]
    assert statuses(cluster, nodes) == [0, 0, UNAVAILABLE] and starts(cluster) == [(0, 0, 0, False), (0, 2, 1, False)]
    assert "only 0 of its 2 allocated GPUs are usable" in said(cluster)


def test_a_link_that_flaps_is_not_a_lost_node(cluster):
    """The gap lies between two of TCP's retransmissions, at about 26 s and 52 s."""
    scripted(cluster, {"0 0": ""}, (0, 1))
    wait_until(lambda: len(starts(cluster)) == 2, 120)
    for outage, gap in ((30, 15), (30, 40)):
        cluster.cut(1)
        time.sleep(outage)
        cluster.reconnect(1)
        time.sleep(gap)
    assert "restart" not in said(cluster) and cluster.processes(1, RANK=1)


def test_without_enough_nodes_the_launch_asks_for_others(cluster):
    nodes = scripted(cluster, {"0 1": "1"}, (0, 1), HEALTH_CHECK='[ "$(hostname)" != node1 ]', JOIN_SECONDS=5)
    assert statuses(cluster, nodes) == [UNAVAILABLE] * 2
    assert "only 1 of NNODES=2 nodes have joined within 5 s" in said(cluster)


def test_a_short_outage_restarts_nothing_and_a_spare_replaces_a_lost_node(cluster):
    first, _, spare = scripted(cluster, {"0 0": ""})
    wait_until(lambda: len(starts(cluster)) == 2, 120)
    cluster.cut(1)
    time.sleep(30)
    cluster.reconnect(1)
    time.sleep(45)
    assert "restart" not in said(cluster) and cluster.processes(1, RANK=1)
    cluster.power_off(1)
    assert statuses(cluster, [first, spare]) == [0, 0] and "restart 1, after node 1 was lost" in said(cluster)
    assert starts(cluster)[2:] == [(1, 0, 0, False), (1, 2, 1, False)]


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_no_rank_outlives_a_first_node_that_dies_or_freezes(cluster, number):
    _, other = scripted(cluster, {"0 0": ""}, hosts=(0, 1), JOIN_SECONDS=1)
    wait_until(lambda: len(starts(cluster)) == 2, 120)
    for process in cluster.processes(0):
        process.send_signal(number)
    assert statuses(cluster, [other]) == [UNAVAILABLE] and not cluster.processes(1)


def test_a_job_trains_and_restarts_while_a_stranger_fills_its_store_with_pickles(cluster):
    (cluster.shared / "sft.yaml").write_text(SFT)
    rows = [json.dumps({"question": f"{n}+1=", "answer": str(n + 1)}) for n in range(10, 42)]
    (cluster.shared / "rows.jsonl").write_text("\n".join(rows))
    marker, run = cluster.shared / "unpickled", cluster.shared / "run"
    variables = {"MEGARL_FAILPOINT": "rank 1 update 10", "SPARE_NODES": 0}
    nodes = [cluster.launch(host, "sft", "sft.yaml", "run.dir=run", **variables) for host in (0, 1)]
    client = cluster.start(2, sys.executable, stranger.__file__, cluster.address(0), marker, run / "metrics.jsonl")
    assert statuses(cluster, nodes, 600) == [0, 0] and not marker.exists()
    assert "restart 1, after" in said(cluster) and "resuming from" in said(cluster)
    assert (run / "hf/model.safetensors").is_file()
    assert all(key in client.log.read_text() for key in ("order", "pulse/1", "/0/round/members"))


def test_a_real_run_resumes_to_the_undisturbed_ones_weights_and_an_occupied_folder_is_still_refused(cluster):
    (cluster.shared / "sft.yaml").write_text(SFT)
    rows = [json.dumps({"question": f"{n}+1=", "answer": str(n + 1)}) for n in range(10, 42)]
    (cluster.shared / "rows.jsonl").write_text("\n".join(rows))

    def run(folder, **variables):
        nodes = [cluster.launch(host, "sft", "sft.yaml", f"run.dir={folder}", **variables) for host in (0, 1)]
        return statuses(cluster, nodes, 600)

    assert run("plain") == run("killed", MEGARL_FAILPOINT="rank 1 update 10") == [0, 0]
    assert "restart 1, after" in said(cluster) and "resuming from" in said(cluster)
    plain, killed = (cluster.shared / name for name in ("plain", "killed"))
    (restart,) = read_attempts(killed).restarts
    assert restart.cause == "node 1 (node1): rank 1 was killed by SIGKILL"
    assert metrics_of(killed) == metrics_of(plain)
    torch.testing.assert_close(*(load_file(run / "hf/model.safetensors") for run in (plain, killed)), rtol=0, atol=0)
    restarts = said(cluster).count("megarl: restart")
    assert run("plain") == [2, 2] and said(cluster).count("megarl: restart") == restarts
