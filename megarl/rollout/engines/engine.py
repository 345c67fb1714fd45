"""A rollout engine as the trainer sees it: how to start it, and the messages to it and from it."""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import stat
import subprocess
import tempfile
from abc import ABC, abstractmethod
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import torch

from megarl.config import Config
from megarl.rollout.engines.messages import Broken
from megarl.runtime.distributed.rendezvous import LOOPBACK, loopback_interfaces
from megarl.runtime.memory import LARGE_PAGES
from megarl.runtime.phases import PROCESS
from megarl.runtime.processes import SCRATCH, kill_tree, socket_folder, start_child
from megarl.types import UserError
from megarl.workers.failures import WorkerDied
from megarl.workers.ipc import Stream

KILL_SECONDS = 5  # to wait for a killed engine's end
END_SECONDS = 60  # to wait for the end of an engine that has closed its connection
CACHES = {"VLLM_CACHE_ROOT": "vllm", "FLASHINFER_WORKSPACE_BASE": "flashinfer", "TRITON_CACHE_DIR": "triton"}


class Engine(Protocol):
    """A worker on any node. It exchanges the messages of `messages`, in order, as long as it lives."""

    def send(self, message: Any) -> None:
        """Send a message without waiting; what the engine doesn't take yet is kept for it."""

    async def receive(self) -> Any:
        """Return the engine's next message. Raises WorkerDied."""

    def kill(self) -> None:
        """Kill it at once: an engine holds nothing worth saving, and the handling of an error must not wait for it."""


class Place(Protocol):
    """A node that engines are started on."""

    async def start(self, index: int, life: int, log_path: Path) -> Engine:
        """Start the `life`th process of engine `index`. Raises WorkerDied."""


class StreamEngine(ABC):
    """A worker at the other end of a stream. Subclasses know where its process is."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._error: WorkerDied | None = None  # that it sent at its end

    def send(self, message: Any) -> None:
        self._stream.send(message)

    async def receive(self) -> Any:
        try:
            message = await self._stream.receive()
        except EOFError:
            raise self._error or await self._how_it_ended() from None
        if isinstance(message, Broken):
            self._error = message.error
            return await self.receive()
        return message

    @abstractmethod
    async def _how_it_ended(self) -> WorkerDied:
        """Say how the engine ended, after its connection is gone."""


@dataclass(frozen=True)
class WorkerProcess:
    """An engine's process, and the folder of its temporary files, which a killed vLLM doesn't remove."""

    process: subprocess.Popen[bytes]
    scratch: str

    def kill(self) -> None:
        kill_tree(self.process, KILL_SECONDS)  # a GPU's driver may hold the process: the other engines go on
        shutil.rmtree(self.scratch, ignore_errors=True)


class LocalEngine(StreamEngine):
    """An engine that is a child process of this one."""

    def __init__(self, worker: WorkerProcess, stream: Stream) -> None:
        super().__init__(stream)
        self.process, self._worker = worker.process, worker

    def kill(self) -> None:
        self._stream.close()
        self._worker.kill()

    async def _how_it_ended(self) -> WorkerDied:
        try:
            return WorkerDied.from_exit(await asyncio.to_thread(self.process.wait, END_SECONDS)).prefixed("its process")
        except subprocess.TimeoutExpired:
            return WorkerDied("its process doesn't end")


@dataclass(frozen=True)
class Here:
    """The node of this process: the first of `nodes`."""

    config: Config
    nodes: int = 1

    async def start(self, index: int, life: int, log_path: Path) -> LocalEngine:
        ours, theirs = socket.socketpair()
        stream = await Stream.open(ours)  # first: a wait that is cancelled must leave no worker
        return LocalEngine(start_worker(self.config, index, life, log_path, theirs, self.nodes), stream)


def start_worker(
    config: Config, index: int, life: int, log_path: Path, connected: socket.socket, nodes: int = 1
) -> WorkerProcess:
    """Start the process of an engine, connected by this socket. It lives as long as the thread that starts it."""
    places = nodes // config.rollout.nodes_per_engine
    variables = engine_environment(config, index // places) | {PROCESS: f"engine {index}.{life}"}
    if nodes > 1 and torch.cuda.is_available():
        variables |= local_caches()
    scratch = variables[SCRATCH] = tempfile.mkdtemp(prefix="megarl-", dir=socket_folder())
    process = start_child("megarl.rollout.engines.worker", connected=connected, log=log_path, variables=variables)
    return WorkerProcess(process, scratch)


def check_node_count(config: Config, nodes: int) -> None:
    """Raises UserError if engines can't be laid over this many nodes."""
    if nodes % (each := config.rollout.nodes_per_engine):
        raise UserError(
            f"rollout.nodes_per_engine={each} does not divide the {nodes} node(s) of this run; change it, or use "
            "rollout.placement=ray"
        )


def local_caches() -> dict[str, str]:
    """Return the variables that keep compiled kernels on this node, unless the user has set them. By default they go
    to the home folder, which all nodes of a cluster would compile into at once."""
    folder = Path(tempfile.gettempdir()) / f"megarl-kernels-{os.getuid()}"
    with suppress(OSError):
        folder.mkdir(mode=0o700, exist_ok=True)
        found = folder.lstat()
        if stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid() and not found.st_mode & 0o022:  # it holds code
            return {name: str(folder / part) for name, part in CACHES.items() if name not in os.environ}
    return {}


def engine_environment(config: Config, index: int) -> dict[str, str]:
    """Return the environment variables of engine `index` of a node, which must be set before vLLM is imported."""
    environment = {
        "HF_HUB_OFFLINE": "1",
        "VLLM_NO_USAGE_STATS": "1",
        "VLLM_LOGGING_COLOR": "0",
        "VLLM_ALLOW_LONG_MAX_MODEL_LEN": "1",  # its check of the context length ignores YaRN's factor; megarl's doesn't
        "VLLM_HOST_IP": LOOPBACK,  # a multi-node engine replaces it when it starts
        **(loopback_interfaces() if config.rollout.nodes_per_engine == 1 else {}),
        "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    }
    if config.rollout.placement != "colocated":  # its workers join a NCCL group with the ranks, on their interface
        environment.pop("NCCL_SOCKET_IFNAME", None)
    if torch.cuda.is_available():
        size, gpus = config.rollout.gpus_per_node, engine_gpus(config, ranks_here())
        environment["CUDA_VISIBLE_DEVICES"] = ",".join(gpus[(index * size + i) % len(gpus)] for i in range(size))
        # FlashInfer's sampler gives no processed log-probs and takes no seeds: it would be loaded and never used.
        environment["VLLM_USE_FLASHINFER_SAMPLER"] = "0"
        environment["TRITON_F32_DEFAULT"] = "ieee"  # in float32 vLLM's attention would compute in TF32
        # Neither vLLM's sleep nor its all-reduce works with segments that a user has made expandable for the learner.
        environment |= dict.fromkeys(("PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF"), "expandable_segments:False")
    else:
        environment |= {
            "OMP_NUM_THREADS": str(config.rollout.cpu_threads),
            "VLLM_CPU_OMP_THREADS_BIND": "nobind",
            "TORCH_COMPILE_DISABLE": "1",  # else every start runs a C++ compiler, for one small function of vLLM's
            "GLIBC_TUNABLES": os.environ.get("GLIBC_TUNABLES", LARGE_PAGES),  # new weights load in half the time
        }
    return environment


def start_waves(config: Config, nodes: int = 1) -> list[list[int]]:
    """Return the engines in waves, in the order of their start. The engines of a wave start side by side.

    vLLM measures a GPU's free memory when it starts, so no two engines of a wave share a GPU. On CPUs and under
    Ray, all are in one wave. Engine i belongs to node (or node group) i % nodes, which has as many GPUs as this one.
    """
    count = config.rollout.engines
    size = count
    if torch.cuda.is_available() and config.rollout.placement != "ray":
        size = max(1, len(engine_gpus(config, ranks_here())) // config.rollout.gpus_per_node) * nodes
    return [list(range(start, min(start + size, count))) for start in range(0, count, size)]


def has_gpus() -> bool:
    """Whether engines on this node run on GPUs."""
    return torch.cuda.is_available()


def ranks_here() -> int | None:
    """Return the number of ranks on this node, or None if the launcher doesn't say it."""
    if here := os.environ.get("LOCAL_WORLD_SIZE"):
        return int(here)
    return 1 if os.environ.get("WORLD_SIZE", "1") == "1" else None


def engine_gpus(config: Config, ranks: int | None) -> list[str]:
    """Return the GPUs of this node that engines may use beside `ranks` ranks. Raises UserError if they are too few."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    gpus = visible.split(",") if visible else [str(i) for i in range(torch.cuda.device_count())]
    if config.rollout.placement != "disaggregated":
        return gpus
    if ranks is None:
        raise UserError(
            "rollout.placement=disaggregated: nobody says how many ranks this node has; set LOCAL_WORLD_SIZE to it, or "
            "use colocated"
        )
    left = gpus[ranks:]
    if len(left) < config.rollout.gpus_per_node:
        raise UserError(
            f"rollout.placement=disaggregated: {ranks} ranks leave {len(left)} of this node's {len(gpus)} GPUs to "
            f"engines of rollout.tensor_parallel_size={config.rollout.tensor_parallel_size}; start fewer ranks, or use "
            "colocated"
        )
    return left
