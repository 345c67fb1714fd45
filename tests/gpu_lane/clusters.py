"""Ways to start a job on emulated GPUs. Each is called as `whole_runs.megarl`. All nodes are this machine."""

import socket
from concurrent.futures import ThreadPoolExecutor
from subprocess import CompletedProcess

from ray_clusters import ray_cluster
from whole_runs import megarl


def on_two_nodes(*arguments, folder, variables, **named):
    """Each has one GPU and one rank."""
    with socket.socket() as held:
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(held.getsockname()[1]), "WORLD_SIZE": "2"}
        variables |= {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", "TMPDIR": str(folder)}

        def node(number):
            own = dict.fromkeys(("RANK", "CUDA_VISIBLE_DEVICES"), str(number))
            return megarl(*arguments, folder=folder, variables=variables | own, **named)

        with ThreadPoolExecutor(2) as pool:
            one, other = pool.map(node, (0, 1))
    status = one.returncode or other.returncode
    return CompletedProcess(one.args, status, one.stdout + other.stdout, one.stderr + other.stderr)


def on_ray(*arguments, variables, **named):
    """The rank has GPU 0, and another node of the cluster has GPU 1."""
    of_nodes = {name: value for name, value in variables.items() if name != "PYTHONPATH"}  # which the job brings
    with ray_cluster({"num_cpus": 1, "num_gpus": 1}, variables=of_nodes | {"CUDA_VISIBLE_DEVICES": "1"}) as cluster:
        own = {"RAY_ADDRESS": cluster.address, "CUDA_VISIBLE_DEVICES": "0"}
        return megarl(*arguments, variables=variables | own, **named)
