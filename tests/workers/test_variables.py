"""User code on another node, whose agent is a process with variables and a working folder of its own."""

import asyncio
import itertools
import json
import os
import pickle
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import replace

import pytest
from cryptography.exceptions import InvalidTag

from megarl.plugins.snapshot import Snapshot
from megarl.rewards.pool import RewardPool
from megarl.workers.background import Background
from megarl.workers.connection import Listener
from megarl.workers.ipc import Stream
from megarl.workers.node_agent import RemoteNode
from megarl.workers.process import WorkerSpec
from megarl.workers.sealing import Recipient, seal
from megarl.workers.variables import JobEnvironment

AGENT = """
import pickle, sys
from megarl.workers.node_agent import NodeAgent
NodeAgent(pickle.load(sys.stdin.buffer), 1).close(wait=True)
"""
CHILD = """
import os, sys
from multiprocessing.connection import Connection
Connection(int(sys.argv[1])).send((dict(os.environ), os.getcwd()))
"""
REWARD = """
import os, time, helper

def score(response, answer):
    open(f"{response}/busy_{os.environ['CUDA_VISIBLE_DEVICES']}", "w").close()
    while len(os.listdir(response)) < 2:  # until both nodes are at it
        time.sleep(0.01)
    return %d * helper.FACTOR * float(os.environ.get("MY_SCALE", 1))
"""
SECRET = "sk-not-for-the-wire"


@contextmanager
def other_node(folder, **variables):
    listener, background = Listener(print), Background("rollout")
    node = RemoteNode(listener, 1, itertools.count(2))
    meeting = background.start(node.meet())
    background.start(listener.listen())
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("MY_")}
    command = [sys.executable, "-c", AGENT]
    with subprocess.Popen(command, env=inherited | variables, cwd=folder, stdin=subprocess.PIPE) as agent:
        try:
            agent.stdin.write(pickle.dumps(replace(listener.invitation, addresses=["127.0.0.1"])))
            agent.stdin.close()
            meeting.result()
            yield node
        finally:
            background.close(last=lambda: (node.close(), listener.close()))


def on_node(job, node, monkeypatch):
    monkeypatch.setattr(os, "environ", job)
    return JobEnvironment.here().on_node(node)


def test_a_node_keeps_only_what_describes_it(monkeypatch):
    names = [
        "CUDA_VISIBLE_DEVICES",
        "NCCL_SOCKET_IFNAME",
        "PATH",
        "TMPDIR",
        "SLURM_NODEID",
        "RAY_ADDRESS",
        "MEGARL_ATTEMPT",
    ]
    users = dict.fromkeys(
        ["OPENAI_API_KEY", "NVIDIA_API_KEY", "DATA_PATH", "TZ", "LANG", "PYTHONHASHSEED"], "the job's"
    )
    own = dict.fromkeys(names, "its own")
    job = dict.fromkeys([*names, "LD_PRELOAD"], "rank 0's") | users
    assert on_node(job, own | {"DATA_PATH": "stale", "LEFT_OVER": "1"}, monkeypatch) == own | users


def test_the_user_can_name_further_variables_of_a_node(monkeypatch):
    job = {"MEGARL_NODE_VARIABLES": "SERVER, DISK_*", "SERVER": "0", "DISK_A": "0", "SCALE": "0"}
    found = on_node(job, dict.fromkeys(("SERVER", "DISK_B", "SCALE"), "1"), monkeypatch)
    assert found.items() - job.items() == {("SERVER", "1"), ("DISK_B", "1")} and "DISK_A" not in found


def test_rank_0s_proxies_and_caches_serve_where_a_node_has_none(monkeypatch, tmp_path):
    job = {"https_proxy": "p", "no_proxy": "n", "HF_HOME": str(tmp_path), "TORCH_HOME": str(tmp_path / "absent")}
    assert on_node(job, {}, monkeypatch).keys() == job.keys() - {"TORCH_HOME"}
    assert on_node(job, own := {"HTTP_PROXY": "q", "HF_HOME": "/its/own"}, monkeypatch) == own


def test_the_runs_secret_does_not_open_a_sealed_message():
    agent = Recipient(b"secret")
    assert agent.open(sealed := seal(SECRET, agent.public_key, b"secret")) == SECRET
    with pytest.raises(InvalidTag):
        Recipient(b"secret").open(sealed)
    with pytest.raises(InvalidTag):
        (stranger := Recipient(b"a guess")).open(seal(SECRET, stranger.public_key, b"secret"))


@pytest.mark.processes
@pytest.mark.parametrize("user_code", [True, False])
def test_user_code_inherits_from_rank_0_and_no_value_is_sent_in_the_clear(tmp_path, monkeypatch, capfd, user_code):
    (tmp_path / "child.py").write_text(CHILD)
    (tmp_path / "far").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MY_KEY", SECRET)
    sent, send = [], Stream.send
    monkeypatch.setattr(Stream, "send", lambda stream, message: send(stream, sent.append(message) or message))
    spec = WorkerSpec("child", {"PYTHONPATH": str(tmp_path)}, runs_user_code=user_code, unproxied="endpoint")

    async def ask(node):
        return await (await node.spawn(spec)).stream.receive()

    with other_node(tmp_path / "far", MY_OTHER="1", TMPDIR=str(tmp_path), http_proxy="p", no_proxy="far") as node:
        variables, folder = asyncio.run(ask(node))
    mine = {name: value for name, value in variables.items() if name.startswith("MY_")}
    assert (mine, folder) == (
        ({"MY_KEY": SECRET}, str(tmp_path)) if user_code else ({"MY_OTHER": "1"}, f"{tmp_path}/far")
    )
    assert (variables["TMPDIR"], variables["no_proxy"]) == (str(tmp_path), "far,endpoint")
    assert sent and SECRET.encode() not in pickle.dumps(sent)
    assert SECRET not in json.dumps([*capfd.readouterr(), repr(JobEnvironment.here())])


def write_reward(folder, weight, factor):
    folder.mkdir()
    (folder / "mine.py").write_text(REWARD % weight)
    (folder / "helper.py").write_text(f"FACTOR = {factor}")
    return folder


def scores_on_both_nodes(node, tmp_path):
    (tmp_path / "busy").mkdir()
    with RewardPool(reward="mine:score", workers=1, nodes=[node], wall_seconds=30) as pool:
        return [verdict.score for verdict in pool.grade([(str(tmp_path / "busy"), "", False)] * 2)]


@pytest.mark.processes
def test_both_nodes_score_by_rank_0s_variables_and_version_of_an_installed_reward(tmp_path, monkeypatch):
    ours, theirs = write_reward(tmp_path / "ours", 2, 1), write_reward(tmp_path / "theirs", 3, 1)
    monkeypatch.syspath_prepend(ours)
    for name, value in {"MY_SCALE": "5", "CUDA_VISIBLE_DEVICES": "0", "PYTHONPATH": str(ours)}.items():
        monkeypatch.setenv(name, value)
    with other_node(tmp_path, CUDA_VISIBLE_DEVICES="1", PYTHONPATH=str(theirs)) as node:
        assert scores_on_both_nodes(node, tmp_path) == [10, 10]


ENTER = """
import pickle, sys
from megarl.plugins.loader import load_function
pickle.load(sys.stdin.buffer).enter()
print(load_function("reward.name", "mine:score")(".", ""))
"""


@pytest.mark.processes
@pytest.mark.parametrize("has_copy", [True, False])
def test_a_node_without_rank_0s_folder_never_runs_another_version(tmp_path, monkeypatch, has_copy):
    ours, theirs = write_reward(tmp_path / "ours", 2, 5), write_reward(tmp_path / "theirs", 3, 7)
    monkeypatch.chdir(ours)
    files = pickle.dumps(Snapshot(["mine:score"]))
    ours.rename(tmp_path / "not shared")
    variables = os.environ | {"CUDA_VISIBLE_DEVICES": "", "PYTHONPATH": str(theirs)}
    command, folder = [sys.executable, "-c", ENTER], theirs if has_copy else tmp_path
    done = subprocess.run(command, input=files, env=variables, cwd=folder, capture_output=True)
    assert done.stdout == b"10.0\n" if has_copy else f"module mine is not in {ours} on this" in done.stderr.decode()
