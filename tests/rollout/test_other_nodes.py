"""Rewards and environments on a second node, whose agent is a thread of this process; no engine runs."""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace

import numpy as np
import pytest
from children import children_running
from ray_clusters import ray_cluster
from scripted_episodes import ScriptedPool
from waiting import wait_until

from megarl.config import parse_config
from megarl.data.generators import arithmetic
from megarl.rewards.pool import RewardPool
from megarl.rollout.decoding import Reader
from megarl.rollout.engines.messages import Request, Sampling
from megarl.rollout.engines.nodes import Nodes
from megarl.rollout.multi_turn.episodes import Episodes
from megarl.types import Prompt
from megarl.workers.background import Background
from megarl.workers.node_agent import NodeAgent

pytestmark = pytest.mark.processes

MODULE = """\
import asyncio, os, time, psutil

def is_remote():
    return any(one.status == "ESTABLISHED" for one in psutil.Process().net_connections("tcp"))

if os.path.exists("only_here") and is_remote():
    raise ImportError("no such package")

def where(response, answer):
    open(f"busy_{is_remote()}", "w").close()
    while response == "meet" and not (os.path.exists("busy_True") and os.path.exists("busy_False")):
        time.sleep(0.01)
    while response == "stay" and (is_remote() or not os.path.exists("go")):
        time.sleep(0.01)
    return 1 + is_remote()

async def play(episode):
    await episode.generate()
    return os.getpid() + is_remote() / 2
"""


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    (tmp_path / "mine.py").write_text(MODULE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    environment = {"name": "mine:play", "workers": 2, "concurrency": 3}
    config = parse_config({"model": {"path": "built-in"}, "data": {"train": "arithmetic"}, "environment": environment})
    said, background = [], Background("rollout")
    nodes = Nodes(config, 2, said.append)
    meeting = background.start(nodes.meet())
    agent = NodeAgent(nodes.invitation, 1)
    meeting.result()
    yield SimpleNamespace(
        config=config, others=nodes.others, agent=agent, said=said, run=background.run, folder=tmp_path
    )
    background.close(last=nodes.close)
    agent.close(wait=False)
    assert not children_running("megarl.")


def play(cluster, count):
    reader = Reader(cluster.config, arithmetic.tokenizer())
    pool = ScriptedPool(reader.tokenizer, lambda _: "2")
    episodes = Episodes(cluster.config, reader, pool, cluster.folder, cluster.said.append, cluster.others)
    prompts, requests = [Prompt("", "1+1=", np.ones(1), "2", "")], [Request([1], seed) for seed in range(count)]
    try:
        return [one.score for one in cluster.run(episodes.play(prompts, requests, Sampling(1, 1, 0, 8), lambda *_: 0))]
    finally:
        episodes.close()


def test_rewards_run_on_both_nodes_and_a_lost_node_costs_no_verdict(cluster):
    with RewardPool(reward="mine:where", nodes=cluster.others, say=cluster.said.append) as pool:
        assert {verdict.score for verdict in pool.grade([("meet", "", False)] * 2)} == {1, 2}
        (cluster.folder / "busy_True").unlink()
        grading = ThreadPoolExecutor(1).submit(pool.grade, [("stay", "", False)] * 3)
        try:
            wait_until((cluster.folder / "busy_True").exists)
            cluster.agent.close(wait=False)
            wait_until(lambda: cluster.said)
        finally:
            (cluster.folder / "go").touch()
        assert [verdict.score for verdict in grading.result()] == [1] * 3
    assert cluster.said[0].startswith(f"alarm: reward mine:where runs without node 1 ({socket.gethostname()}): ")


def test_episodes_are_spread_over_the_workers_of_both_nodes(cluster):
    scores = play(cluster, 8)
    assert sorted(score % 1 for score in set(scores)) == [0, 0, 0.5, 0.5] and not cluster.said


def test_a_node_that_cannot_import_the_environment_is_left_out(cluster):
    (cluster.folder / "only_here").touch()
    assert {score % 1 for score in play(cluster, 4)} == {0}
    (warning,) = cluster.said
    assert "runs without node 1" in warning and "no such package" in warning


@pytest.mark.full
def test_rewards_run_on_the_nodes_of_a_ray_cluster(tmp_path, monkeypatch):
    pytest.importorskip("ray")
    from megarl.rollout.engines.ray import RayNodes

    with ExitStack() as stack:
        cluster = stack.enter_context(ray_cluster({"num_cpus": 1}))
        (tmp_path / "mine.py").write_text(MODULE)
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("RAY_ADDRESS", cluster.address)
        monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
        sections = {"model": {"path": "built-in"}, "data": {"train": "arithmetic"}, "rollout": {"placement": "ray"}}
        nodes, background = RayNodes(parse_config(sections), print), Background("rollout")
        stack.callback(background.close, last=nodes.close)
        background.run(nodes.meet())
        with RewardPool(reward="mine:where", nodes=nodes.others, wall_seconds=20) as pool:
            assert {verdict.score for verdict in pool.grade([("meet", "", False)] * 2)} == {1, 2}
