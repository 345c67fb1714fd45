"""Weight sync between two hosts of the test cluster."""

import json
import os
import secrets
import sys
from functools import partial
from pathlib import Path

import pytest
from cluster import NEEDS, Cluster
from ray_clusters import head_variables
from small_runs import write_config
from tiny_models import make_model
from waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.full, NEEDS]

HERE = Path(__file__).parent
ADDRESSES = [Cluster.address(host) for host in range(2)]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return make_model(tmp_path_factory.mktemp("models") / "wide", "qwen2", intermediate_size=2048)


@pytest.fixture
def on_host(tmp_path):
    """on_host(host, *command, **variables) starts a process there, which ends with the test."""
    with Cluster(tmp_path / "cluster", 2) as cluster:
        yield partial(
            cluster.start, PYTHONPATH=os.pathsep.join(map(str, [HERE.parents[2], HERE.parents[1] / "support"]))
        )


def check(ranks, engines):
    wait_until(lambda: all(rank.poll() == 0 for rank in ranks) or any(rank.poll() for rank in ranks), 400)
    assert not any(rank.poll() for rank in ranks), [rank.log.read_text()[-3000:] for rank in ranks]
    (result,) = [json.loads(line) for line in ranks[0].log.read_text().splitlines() if line.startswith('{"measured')]
    print(result)
    assert 10**7 < result["planned"] <= result["measured"] <= 1.1 * result["planned"]
    assert [different for _, different in result["compared"]] == [[]] * engines


def test_colocated_engines_get_the_other_hosts_stage_and_the_link_carries_what_is_planned(model, on_host, tmp_path):
    learner, run = {"pipeline_model_parallel_size": 2}, {"dir": str(tmp_path / "run")}
    config = write_config(tmp_path, model, 1, learner=learner, run=run)
    job = {"WORLD_SIZE": 2, "LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 1, "MASTER_ADDR": ADDRESSES[0], "MASTER_PORT": 29500}
    check([on_host(i, sys.executable, HERE / "network_ranks.py", config, RANK=i, **job) for i in range(2)], engines=2)


def test_an_engine_on_a_ray_node_gets_its_weights_once(model, on_host, tmp_path, monkeypatch):
    pytest.importorskip("ray")
    monkeypatch.setenv("RAY_AUTH_TOKEN", secrets.token_hex(32))
    rollout, head = {"placement": "ray", "max_response_tokens": 24}, f"{ADDRESSES[0]}:6379"
    config = write_config(tmp_path, model, 1, rollout=rollout, run={"dir": str(tmp_path / "run")})
    roles = "--head --num-cpus=0 --include-dashboard=false --temp-dir=/dev/shm/ray", f"--address={head} --num-cpus=1"
    for host, role in enumerate(roles):
        options = f"start --block --object-store-memory={80 << 20} --node-ip-address={ADDRESSES[host]} {role}"
        variables = {"PYTHONUNBUFFERED": 1} | (head_variables(tmp_path) if host == 0 else {})
        node = on_host(host, sys.executable, "-m", "ray.scripts.scripts", *options.split(), **variables)
        wait_until(lambda: "Ray runtime started" in node.log.read_text() or node.poll() is not None)  # noqa: B023
        assert node.poll() is None, node.log.read_text()
    check([on_host(0, sys.executable, HERE / "network_ranks.py", config, RAY_ADDRESS=head)], engines=1)
