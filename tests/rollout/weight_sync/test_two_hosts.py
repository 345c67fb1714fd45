"""Weight sync between two hosts: network namespaces that are joined by one link, and to nothing else."""

import json
import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest
from ray_clusters import head_variables
from small_runs import write_config
from tiny_models import make_model
from waiting import wait_until

from megarl.runtime.processes import kill_tree

pytestmark = [pytest.mark.processes, pytest.mark.full, pytest.mark.needs("ip", "unshare", "nsenter", root=True)]

HERE = Path(__file__).parent
ADDRESSES = ["10.200.0.1", "10.200.0.2"]
ENVIRONMENT = {
    "PYTHONPATH": os.pathsep.join(map(str, [HERE.parents[2], HERE.parents[1] / "support"])),
    "GLOO_SOCKET_IFNAME": "link0",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "1",
}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return make_model(tmp_path_factory.mktemp("models") / "wide", "qwen2", intermediate_size=2048)


@pytest.fixture
def on_host(tmp_path):
    """on_host(host, *command, **variables) starts a process there, which ends with the test."""
    with ExitStack() as stack:

        def start(*command, **variables):
            log = tmp_path / f"{len(list(tmp_path.glob('*.log')))}.log"
            environment = os.environ | ENVIRONMENT | {name: str(value) for name, value in variables.items()}
            with log.open("w") as output:
                process = subprocess.Popen([*map(str, command)], env=environment, stdout=output, stderr=output)
            stack.callback(kill_tree, process, 10)
            process.log = log
            return process

        def on_host(host, *command, **variables):
            return start("nsenter", "-t", hosts[host], "-n", *command, **variables)

        hosts = [start("unshare", "-n", "sleep", "infinity").pid for _ in ADDRESSES]
        wait_until(lambda: len({os.readlink(f"/proc/{pid}/ns/net") for pid in [*hosts, "self"]}) == 3)
        link = f"ip link add link0 type veth peer name link0 netns {hosts[1]}"
        assert on_host(0, *link.split()).wait() == 0
        for host, address in enumerate(ADDRESSES):
            script = f"ip addr add {address}/24 dev link0 && ip link set link0 up && ip link set lo up"
            assert on_host(host, "sh", "-c", script).wait() == 0
        yield on_host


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


def test_an_engine_on_a_ray_node_gets_its_weights_once(model, on_host, tmp_path):
    pytest.importorskip("ray")
    rollout, head = {"placement": "ray", "max_response_tokens": 24}, f"{ADDRESSES[0]}:6379"
    config = write_config(tmp_path, model, 1, rollout=rollout, run={"dir": str(tmp_path / "run")})
    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as folder:  # socket paths must be short
        roles = f"--head --num-cpus=0 --include-dashboard=false --temp-dir={folder}", f"--address={head} --num-cpus=1"
        for host, role in enumerate(roles):
            options = f"start --block --object-store-memory={80 << 20} --node-ip-address={ADDRESSES[host]} {role}"
            variables = {"PYTHONUNBUFFERED": 1} | (head_variables(folder) if host == 0 else {})
            node = on_host(host, sys.executable, "-m", "ray.scripts.scripts", *options.split(), **variables)
            wait_until(lambda: "Ray runtime started" in node.log.read_text() or node.poll() is not None)  # noqa: B023
            assert node.poll() is None, node.log.read_text()
        check([on_host(0, sys.executable, HERE / "network_ranks.py", config, RAY_ADDRESS=head)], engines=1)
