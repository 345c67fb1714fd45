"""Engines on the nodes of a Ray cluster, which the launcher need not manage; the only file that imports ray."""

import asyncio
import logging
import os
import re
import signal
import socket
import threading
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import ray
import torch
from ray.exceptions import AuthenticationError, RayError
from ray.util import get_node_ip_address, placement_group, remove_placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from megarl.config import Config
from megarl.planner.gpus import gpu_named
from megarl.rollout.engines.nodes import Nodes
from megarl.rollout.engines.options import check_engine_options
from megarl.runtime.libraries.versions import package_versions
from megarl.runtime.messages.error_text import first_line
from megarl.runtime.messages.log import ADVICE, warning
from megarl.runtime.messages.secrets import redacted
from megarl.runtime.processes import python_path
from megarl.types import UserError
from megarl.workers.connection import Invitation
from megarl.workers.failures import WorkerDied
from megarl.workers.node_agent import JOIN_SECONDS, NodeAgent

REACH_SECONDS = 10.0
JOB, NOSET = "RAY_JOB_CONFIG_JSON_ENV_VAR", "RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES"  # variables of Ray's
Resources = dict[str, float]


class _AgentActor:
    """Holds an agent until its placement group is removed. As a subclass, Ray would make it an async actor."""

    def __init__(self, invitation: Invitation, node: int) -> None:
        if path := os.environ.get("PYTHONPATH"):  # an empty entry would mean the working folder
            os.environ["PYTHONPATH"] = os.pathsep.join(dict.fromkeys(filter(None, path.split(os.pathsep))))
        if gpus := ray.get_gpu_ids():  # RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES would leave it all of the node's
            os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(map(str, gpus))
        self._agent = NodeAgent(invitation, node)

    def describe(self) -> tuple[str, dict[str, str]]:
        """Return the node's address in the cluster, and its packages' versions. Ray raises the error here if the agent
        could not be started."""
        return get_node_ip_address(), package_versions()


class RayNodes(Nodes):
    """The nodes of the Ray cluster that RAY_ADDRESS names, or of this machine's. Each has an agent, which is an actor.
    A lost agent is replaced, on another node if Ray moves its bundle there."""

    def __init__(self, config: Config, say: Callable[[str], object]) -> None:
        try:
            if named := re.fullmatch(r"(.+):(\d+)", os.environ.get("RAY_ADDRESS", "")):
                socket.create_connection((named[1], int(named[2])), REACH_SECONDS).close()  # ray would try for minutes
            connect()
        except AuthenticationError:
            raise UserError(
                "rollout.placement=ray lacks the Ray cluster's token; set RAY_AUTH_TOKEN to what 'ray get-auth-token' "
                "prints on its head, or RAY_AUTH_MODE=disabled if the cluster has no authentication"
            ) from None
        except (OSError, RuntimeError, ValueError) as error:
            raise UserError(
                f"rollout.placement=ray finds no Ray cluster ({first_line(error)}); start one with "
                "'ray start', name it by RAY_ADDRESS where it isn't this machine's, and have this machine join it: ray "
                "start --address=$RAY_ADDRESS --num-cpus=0 --num-gpus=0"
            ) from None
        nodes = {node["NodeID"]: node["Resources"] for node in ray.nodes() if node["Alive"]}
        own = nodes[ray.get_runtime_context().get_node_id()]
        check_own_gpus(own.get("GPU", 0))
        if "GPU" in own:
            own["GPU"] = max(own["GPU"] - entrypoint_gpus(), 0.0)
        self.on_gpu = needs_gpus(list(nodes.values()))
        check_engine_options(config, self.on_gpu, _oldest_capability(list(nodes.values())))
        count, self._share = shares(config, list(nodes.values()))
        super().__init__(config, count, say, here=False)
        self._count, self._say = count, say
        self._group = placement_group([self._share] * count, strategy="STRICT_SPREAD")
        self._actors: dict[int, Any] = {}
        self._node_addresses = [""] * count
        for index, node in enumerate(self.others):
            node.start_agent = partial(self._start_agent, index)

    @property
    def invitation(self) -> Invitation:
        own = super().invitation
        return replace(own, addresses=[*own.addresses, get_node_ip_address()])

    async def meet(self) -> None:
        await asyncio.gather(super().meet(), *map(self._start_agent, range(self._count)))

    def close(self) -> None:
        super().close()
        remove_placement_group(self._group)  # also ends the actors in it
        ray.shutdown()

    def _addresses(self, nodes: slice) -> list[str]:
        return self._node_addresses[nodes]  # an agent on rank 0's machine may have connected through loopback

    async def _start_agent(self, node: int) -> None:
        """Start the agent of a bundle, in place of any earlier one. Raises WorkerDied."""
        if node in self._actors:
            ray.kill(self._actors[node])
        actor: Any = ray.remote(_AgentActor)
        self._actors[node] = actor.options(
            num_cpus=self._share["CPU"],
            num_gpus=self._share.get("GPU", 0),
            runtime_env={"env_vars": agent_variables()},  # not in ray.init, which refuses those that a job also sets
            scheduling_strategy=PlacementGroupSchedulingStrategy(self._group, placement_group_bundle_index=node),
        ).remote(self.invitation, node)
        seconds = JOIN_SECONDS - REACH_SECONDS  # ends before the wait for the agent's connection, which says less
        try:
            address, versions = await asyncio.wait_for(self._actors[node].describe.remote(), seconds)
        except TimeoutError:
            raise WorkerDied(
                f"the Ray cluster has not had {self._share} free on {self._count} nodes within {seconds:.0f} s"
            ) from None
        except RayError as error:
            raise WorkerDied(redacted(str(error)).strip().splitlines()[-1]) from None
        self._node_addresses[node] = address
        if differences := other_releases(versions, package_versions()):
            self._say(
                warning(ADVICE, f"Ray's node {address} has {differences}; install the same environment on every node")
            )


def agent_variables() -> dict[str, str]:
    """Return the variables with which an agent finds megarl and the user's modules: this process's PYTHONPATH, then the
    node's own, which Ray fills in. Add no others: whoever reaches Ray can read them."""
    own = python_path()
    given = own["PYTHONPATH"].split(os.pathsep) if "PYTHONPATH" in own else []
    path = dict.fromkeys([*map(os.path.abspath, given), *given])  # a relative entry may also be in a job's working_dir
    return own | ({"PYTHONPATH": os.pathsep.join([*path, "${PYTHONPATH}"])} if path else {})


def other_releases(theirs: dict[str, str], ours: dict[str, str]) -> str:
    """Describe the packages of which two nodes have different releases. Their builds, such as +cpu, may differ."""
    both = (name for name in ours if name in theirs)
    names = [name for name in both if theirs[name].partition("+")[0] != ours[name].partition("+")[0]]
    return ", ".join(f"{name} {theirs[name]} instead of {ours[name]}" for name in names)


def entrypoint_gpus() -> int:
    """Return how many of this node's GPUs `ray job submit --entrypoint-num-gpus` holds for the learner."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "")
    is_reserved = JOB in os.environ and not os.environ.get(NOSET)  # Ray sets that for an entrypoint without resources
    return len(visible.split(",")) if visible and is_reserved else 0


def connect() -> None:
    """Connect to the cluster, and keep this process's SIGTERM handler: Ray's own would exit without a checkpoint."""
    handler = signal.getsignal(signal.SIGTERM)
    try:
        ray.init("auto", log_to_driver=False, logging_level=logging.ERROR)
    finally:
        if handler is not None and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, handler)


def needs_gpus(nodes: list[Resources]) -> bool:
    """Whether engines run on GPUs: if the cluster has any, or this machine, whose learner CPUs couldn't feed."""
    return torch.cuda.is_available() or any(node.get("GPU") for node in nodes)


def check_own_gpus(offered: float) -> None:
    """Raises UserError if this machine offers the cluster GPUs that the learner's ranks use."""
    ranks = int(os.environ.get("LOCAL_WORLD_SIZE", 0))
    if ranks and offered and not os.environ.get("CUDA_VISIBLE_DEVICES"):  # which could divide them
        fix = "start Ray here with --num-gpus=0, or give each its own by CUDA_VISIBLE_DEVICES"
        fix = f"submit the job with --entrypoint-num-gpus={ranks}" if JOB in os.environ else fix
        raise UserError(
            f"this machine offers {offered:g} GPUs to the Ray cluster, which may be those of the learner's {ranks} "
            f"ranks; {fix}"
        )


def shares(config: Config, nodes: list[Resources]) -> tuple[int, Resources]:
    """Return how many nodes to use (as many as the engines can, if possible), and what each must have."""
    rollout, on_gpu = config.rollout, needs_gpus(nodes)
    each, size = rollout.nodes_per_engine, rollout.gpus_per_node
    for places in range(min(rollout.engines, len(nodes) // each), 0, -1):
        most = float(-(-rollout.engines // places))
        share = {"CPU": most} | ({"GPU": most * size} if on_gpu else {})
        if sum(all(node.get(name, 0) >= share[name] for name in share) for node in nodes) >= places * each:
            return places * each, share
    needed = "a CPU" + (f" and {size} GPUs" if on_gpu else "") + (f" on each of {each} nodes" if each > 1 else "")
    has = [{name: node.get(name, 0) for name in ("CPU", "GPU")} for node in nodes]
    raise UserError(
        f"rollout.engines={rollout.engines}: each needs {needed} of the Ray cluster, whose nodes have {has}"
    )


def _oldest_capability(nodes: list[dict[str, float]]) -> tuple[int, int] | None:
    """Return the lowest compute capability of the known GPUs among Ray's resources, such as accelerator_type:L4."""
    names = {key.removeprefix("accelerator_type:") for node in nodes for key in node if key.startswith("accelerator_")}
    return min((gpu.capability for gpu in map(gpu_named, names) if gpu), default=None)
