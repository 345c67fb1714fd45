"""Engines on a real Ray cluster of two nodes, both on this machine."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, nullcontext
from pathlib import Path

import pytest
import torch
from ray_clusters import SMALL, ray_cluster
from small_runs import metrics_of, rows_of, write_config

from megarl.config import parse_config
from megarl.types import UserError

pytest.importorskip("ray", reason="ray is not installed: pip install ray")

STEPS = 2
TRAIN = [sys.executable, "-m", "megarl.cli", "train"]


def config_of(**rollout):
    sections = {"model": {"path": "model"}, "data": {"train": "arithmetic"}, "learner": {}}
    return parse_config(sections | {"rollout": {"placement": "ray", **rollout}})


@pytest.mark.parametrize(
    ("engines", "nodes", "expected"),
    [
        (1, [4, 4], (1, 1)),
        (2, [1, 1], (2, 1)),
        (4, [4, 1, 2], (2, 2)),
        (4, [1, 4, 0], (1, 4)),
        (3, [9, 9, 9, 9], (3, 1)),
    ],
)
@pytest.mark.parametrize("gpus", [0, 2])
def test_engines_are_spread_over_as_many_nodes_as_have_room(monkeypatch, engines, nodes, expected, gpus):
    from megarl.rollout.engines.ray import shares

    monkeypatch.setattr(torch.cuda, "is_available", lambda: gpus > 0)
    has = [{"CPU": float(n + gpus), "GPU": float(n * gpus), "memory": 1e9} for n in nodes]
    if not gpus:
        has = [{"CPU": node["CPU"]} for node in has]
    count, share = shares(config_of(engines=engines, tensor_parallel_size=max(gpus, 1)), has)
    assert (count, share["CPU"], share.get("GPU", 0)) == (*expected, expected[1] * gpus)


def test_a_cluster_without_room_is_refused():
    from megarl.rollout.engines.ray import shares

    with pytest.raises(UserError, match="rollout.engines=3: each needs a CPU of the Ray cluster, whose nodes have"):
        shares(config_of(engines=3), [{"CPU": 1.0}, {"CPU": 1.0}])


def test_the_clusters_gpus_are_used_from_a_machine_without_any_and_engines_span_its_nodes(monkeypatch):
    from megarl.rollout.engines.ray import shares

    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    nodes = [{"CPU": 0.0}, *[{"CPU": 64.0, "GPU": 8.0}] * 5]
    assert shares(config_of(engines=5, tensor_parallel_size=8), nodes) == (5, {"CPU": 1, "GPU": 8})
    assert shares(config_of(engines=4, tensor_parallel_size=8, nodes_per_engine=2), nodes) == (4, {"CPU": 2, "GPU": 8})
    with pytest.raises(UserError, match="8 GPUs on each of 2 nodes"):
        shares(config_of(engines=3, tensor_parallel_size=16, nodes_per_engine=2), nodes)


@pytest.mark.parametrize(
    ("ranks", "visible", "offered", "refused"),
    [("8", "", 4, True), ("4", "0,1,2,3", 4, False), ("8", "", 0, False), ("0", "", 4, False)],
)
def test_a_learners_own_gpus_are_no_room_for_engines(monkeypatch, ranks, visible, offered, refused):
    from megarl.rollout.engines.ray import check_own_gpus

    for name, value in {"LOCAL_WORLD_SIZE": ranks, "CUDA_VISIBLE_DEVICES": visible}.items():
        monkeypatch.setenv(name, value)
    with (
        pytest.raises(UserError, match="offers 4 GPUs .* learner's 8 ranks; .*--num-gpus=0")
        if refused
        else nullcontext()
    ):
        check_own_gpus(offered)


@pytest.fixture(scope="module")
def cluster():
    """The address of two nodes with room for an engine each; the first process of the second engine is killed."""
    with ExitStack() as stack:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("MEGARL_FAILPOINT", "engine 1.1 generation 20")  # what runs in a cluster has its environment
            cluster = start_cluster(stack)
        yield cluster.address


def start_cluster(stack, attempts=3):
    try:
        return stack.enter_context(ray_cluster({"num_cpus": 1}, {"num_cpus": 1}))
    except Exception:  # of no kind of its own: ray gives its processes 24 s to be up, which a busy machine may exceed
        if attempts == 1:
            raise
        return start_cluster(stack, attempts - 1)


@pytest.mark.full
@pytest.mark.processes
def test_a_run_that_loses_an_engine_in_a_ray_cluster_learns_what_one_on_this_node_does(cluster, qwen2, tmp_path):
    config = write_config(tmp_path, qwen2, STEPS, learner={"world_size": 1})
    runs, said = {}, {}
    for placement in ("colocated", "ray"):
        run = tmp_path / placement
        command = [*TRAIN, str(config), f"run.dir={run}", f"rollout.placement={placement}"]
        environment = {**os.environ, "RAY_ADDRESS": cluster}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=400)
        assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
        runs[placement], said[placement] = (metrics_of(run), samples_of(run)), done.stdout
    assert "rollout engine 1: its process was killed by SIGKILL" in said["ray"]
    assert "starting another" not in said["colocated"]
    (metrics, samples), (expected_metrics, expected_samples) = runs["ray"], runs["colocated"]
    assert samples == expected_samples and len(samples) > 100
    assert len(metrics) == STEPS + 1 and metrics == [pytest.approx(row, rel=1e-3, abs=1e-5) for row in expected_metrics]


@pytest.mark.full
@pytest.mark.processes
def test_a_lost_node_is_replaced_by_one_that_joins_and_sigterm_stays_ours(monkeypatch, tmp_path):
    from megarl.rollout.engines.messages import FindPort
    from megarl.rollout.engines.ray import RayNodes
    from megarl.workers.failures import WorkerDied

    async def lose_the_node():
        first, handler = cluster.add_node(**SMALL, num_cpus=1), signal.getsignal(signal.SIGTERM)
        nodes = RayNodes(config_of(), print)
        try:
            assert signal.getsignal(signal.SIGTERM) == handler
            await nodes.meet()
            engine = await nodes.places[0].start(0, 1, tmp_path / "engine.log")
            cluster.remove_node(first)
            with pytest.raises(WorkerDied, match=f"was lost with {socket.gethostname()}"):
                await asyncio.wait_for(engine.receive(), 120)
            cluster.add_node(**SMALL, num_cpus=1)
            engine = await nodes.places[0].start(0, 2, tmp_path / "engine.log")
            engine.send(FindPort())
            assert await asyncio.wait_for(engine.receive(), 120) > 0
        finally:
            nodes.close()

    with ray_cluster() as cluster:
        monkeypatch.setenv("RAY_ADDRESS", cluster.address)
        asyncio.run(lose_the_node())


@pytest.mark.full
@pytest.mark.processes
def test_a_cluster_that_is_not_there_is_refused_in_one_line(qwen2, tmp_path):
    arguments = [f"model.path={qwen2}", "data.max_prompt_tokens=16", f"run.dir={tmp_path}", "rollout.placement=ray"]
    environment = {**os.environ, "RAY_ADDRESS": "127.0.0.1:1"}
    command = [*TRAIN, "quickstart", *arguments, "learner.world_size=1", "learner.tensor_model_parallel_size=1"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100)
    assert done.returncode and "rollout.placement=ray finds no Ray cluster (" in done.stderr, done.stdout + done.stderr
    assert len(done.stderr.strip().splitlines()) == 1


@pytest.mark.processes
@pytest.mark.full
def test_a_missing_or_wrong_token_is_named_as_the_cause(qwen2, tmp_path):
    arguments = [f"model.path={qwen2}", "data.max_prompt_tokens=16", f"run.dir={tmp_path}/run", "rollout.placement=ray"]
    command = [*TRAIN, "quickstart", *arguments, "learner.world_size=1", "learner.tensor_model_parallel_size=1"]
    without_token = {**os.environ, "HOME": str(tmp_path)}
    without_token.pop("RAY_AUTH_TOKEN", None)
    with ray_cluster() as cluster:
        for token in ({}, {"RAY_AUTH_TOKEN": "0" * 64}):
            environment = without_token | token | {"RAY_ADDRESS": cluster.address}
            done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100)
            assert done.returncode and "Traceback" not in done.stderr, done.stdout + done.stderr
            assert "set RAY_AUTH_TOKEN to" in done.stderr.splitlines()[-1], done.stderr


def samples_of(run: Path) -> list[tuple[str, int, str]]:
    samples = [sample for file in sorted((run / "samples").glob("*.jsonl")) for sample in rows_of(file)]
    return [(sample["prompt_id"], sample["sample"], sample["response"]) for sample in samples]


def test_the_agents_actor_is_synchronous():
    """Ray runs a class with any coroutine method, even an inherited or private one, on an event loop of its own."""
    from ray._private.async_compat import has_async_methods

    from megarl.rollout.engines.ray import _AgentActor

    assert not has_async_methods(_AgentActor)
