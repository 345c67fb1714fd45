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
from megarl.config.rollout import used_temperature
from megarl.config.vllm_arguments import check_known
from megarl.models.family import architecture, config_corrections, is_recurrent, read_hf_config
from megarl.models.wrappers import engine_overrides
from megarl.monitoring.profiling import FOLDER
from megarl.rollout.engines.latent_attention import latent_options
from megarl.rollout.engines.messages import Broken
from megarl.rollout.weight_sync.transfer import WORKER_EXTENSION
from megarl.runtime.distributed.rendezvous import LOOPBACK, loopback_interfaces
from megarl.runtime.machine import has_bf16_products
from megarl.runtime.memory import GIB, LARGE_PAGES
from megarl.runtime.phases import PROCESS
from megarl.runtime.processes import SCRATCH, describe_exit, kill_tree, socket_folder, start_child
from megarl.runtime.terminal import warn
from megarl.types import UserError
from megarl.workers.ipc import Stream

KILL_SECONDS = 5  # to wait for a killed engine's end
END_SECONDS = 60  # to wait for the end of an engine that has closed its connection
PREFILL_TOKENS = 8192  # prompt tokens that an engine on a CPU processes at a time, in whole prompts
CPU_BLOCK_TOKENS = 128  # vLLM's default
SPARE_BLOCKS = 4  # for vLLM's null block, and windows that straddle blocks
SMALLEST_CACHE = GIB // 16
# Arguments that only change speed on GPUs. The rejection sampler of every speculative method divides logits by
# uninitialised memory on CPUs: its fallback for Triton's kernel writes the temperatures into an integer copy.
WRONG_ON_CPUS = ("speculative_config",)
CACHES = {"VLLM_CACHE_ROOT": "vllm", "FLASHINFER_WORKSPACE_BASE": "flashinfer", "TRITON_CACHE_DIR": "triton"}


class EngineDied(RuntimeError):
    """An engine's process is gone; the message says how it ended."""


class Engine(Protocol):
    """A worker on any node. It exchanges the messages of `messages`, in order, as long as it lives."""

    def send(self, message: Any) -> None:
        """Send a message without waiting; what the engine doesn't take yet is kept for it."""

    async def receive(self) -> Any:
        """Return the engine's next message. Raises EngineDied."""

    def kill(self) -> None:
        """Kill it at once: an engine holds nothing worth saving, and the handling of an error must not wait for it."""


class Place(Protocol):
    """A node that engines are started on."""

    async def start(self, index: int, life: int, log_path: Path) -> Engine:
        """Start the `life`th process of engine `index`. Raises EngineDied."""


class StreamEngine(ABC):
    """A worker at the other end of a stream. Subclasses know where its process is."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._reason = ""  # the error that it sent at its end

    def send(self, message: Any) -> None:
        self._stream.send(message)

    async def receive(self) -> Any:
        try:
            message = await self._stream.receive()
        except EOFError:
            raise EngineDied(self._reason or await self._how_it_ended()) from None
        if isinstance(message, Broken):
            self._reason = message.reason
            return await self.receive()
        return message

    @abstractmethod
    async def _how_it_ended(self) -> str:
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

    async def _how_it_ended(self) -> str:
        try:
            return f"its process {describe_exit(await asyncio.to_thread(self.process.wait, END_SECONDS))}"
        except subprocess.TimeoutExpired:
            return "its process doesn't end"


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


def weights_dtype(config: Config) -> torch.dtype:
    """The type in which an engine computes and gets its weights: float32 also where a CPU has no bf16 products,
    except for recurrent layers, whose CPU kernels need bf16. This machine says nothing about a Ray cluster's nodes."""
    has_bf16 = config.rollout.placement == "ray" or torch.cuda.is_available() or has_bf16_products()
    has_bf16 = has_bf16 or is_recurrent(config.model.path)
    return torch.bfloat16 if has_bf16 and config.model.precision != "fp32" else torch.float32


def engine_options(config: Config, on_gpu: bool | None = None) -> dict[str, Any]:
    """Return the arguments of vllm.LLM. Weights start as dummies: the learner's first update brings the real ones.

    `on_gpu`: whether the engines have GPUs; None: if this machine has.
    """
    on_gpu = has_gpus() if on_gpu is None else on_gpu
    rollout, model = config.rollout, Path(config.model.path)
    options: dict[str, Any] = {
        "model": str(model.absolute()),  # an engine may have another working folder
        "load_format": "dummy",
        "config_format": "hf",  # even if other formats lie in the folder
        "tokenizer_mode": "hf",
        "trust_remote_code": False,
        "dtype": str(weights_dtype(config)).removeprefix("torch."),
        "seed": config.run.seed,
        "max_model_len": config.max_sequence_tokens,
        "max_num_seqs": config.rollout.max_sequences,
        "tensor_parallel_size": config.rollout.tensor_parallel_size,
        "logprobs_mode": "processed_logprobs",
        "worker_extension_cls": WORKER_EXTENSION,
        "enforce_eager": config.rollout.enforce_eager or not on_gpu,
        "disable_log_stats": True,
    }
    changes = config_corrections(model) if (model / "config.json").is_file() else {}
    options |= latent_options(model, on_gpu)
    if rollout.expert_parallel:
        options["enable_expert_parallel"] = True
    if rollout.quantization != "none":
        options["quantization"] = rollout.quantization
    if rollout.quantization == "fp8_per_channel":
        # CUTLASS's MoE kernel keeps strides in tensors that CUDA graphs capture, and that a sync or a sleep frees.
        options["moe_backend"] = "triton"
    if rollout.kv_cache_dtype != "auto":
        options["kv_cache_dtype"] = rollout.kv_cache_dtype
    if rollout.routing_replay:
        options["enable_return_routed_experts"] = True
    if rollout.weight_update == "in_flight" or config.schedule.partial_rollouts is not None:
        # vLLM delivers the in-flight token of a preempted request even after a weight sync, as one of the new version.
        options["async_scheduling"] = False
    if config.run.profile_steps:
        folder = (Path(config.run.dir) / FOLDER).resolve()
        options["profiler_config"] = {
            "profiler": "torch",
            "torch_profiler_dir": str(folder),
            "torch_profiler_with_stack": False,  # stacks take minutes to write
        }
    if on_gpu:
        options["gpu_memory_utilization"] = config.engine_share
        options["enable_sleep_mode"] = config.engines_sleep
        if config.learner.fp32_logits:  # else both sides' log-probs would differ by the rounding of bf16 logits
            changes |= {"head_dtype": "float32"}
    else:
        # If a prompt is cut in two, vLLM rewinds the request's random generator, which CPU generators can't do.
        options["enable_chunked_prefill"] = False
        options["max_num_batched_tokens"] = max(config.max_sequence_tokens, PREFILL_TOKENS)
        options["kv_cache_memory_bytes"] = cpu_cache_bytes(config)
        if is_recurrent(model):  # vLLM caches recurrent states only with chunked prefill
            options["enable_prefix_caching"] = False
    given = {name: value for name, value in rollout.vllm.items() if on_gpu or name not in WRONG_ON_CPUS}
    return options | {"hf_overrides": engine_overrides(model, changes)} | given


def cpu_cache_bytes(config: Config) -> int:
    """Return rollout.kv_cache_gib, or less if the engine's sequences can't fill it: vLLM touches all of it at once."""
    rollout, model, limit = config.rollout, Path(config.model.path), config.rollout.kv_cache_gib * GIB
    if config.environment.name or "num_gpu_blocks_override" in rollout.vllm:  # waiting episodes keep their prefixes
        return limit
    if not (model / "config.json").is_file() or is_recurrent(model):
        return limit
    arch, given = architecture(read_hf_config(model)), rollout.vllm.get("block_size")
    block = given if isinstance(given, int) and given > 0 else CPU_BLOCK_TOKENS
    numbers = max(2 * arch.num_layers * arch.num_query_groups * arch.head_dim, int(arch.cached_numbers(1)))
    tokens = (rollout.max_sequences * (config.max_sequence_tokens // block + 1) + SPARE_BLOCKS) * block
    # A quarter more: vLLM pads its groups of windowed and global layers to one size.
    return min(limit, max(tokens * numbers * weights_dtype(config).itemsize * 5 // 4, SMALLEST_CACHE))


def check_engine_options(config: Config, on_gpu: bool) -> None:
    """Raises UserError if engines on this hardware can't run as the config says."""
    rollout = config.rollout
    if rollout.vllm:
        check_known(rollout.vllm)
    for section, given in (("rollout", rollout.temperature), ("eval", config.eval.temperature)):
        if (used := used_temperature(given)) != given:
            warn(f"{section}.temperature={given:g} is below vLLM's lowest; using {used:g}")
    if on_gpu:
        return
    for name in filter(rollout.vllm.get, WRONG_ON_CPUS):
        warn(f"rollout.vllm.{name} is ignored: on CPUs, vLLM would sample from another distribution with it")
    if setting := rollout.fp8_setting:
        raise UserError(f"{setting} needs FP8 kernels, but the engines run on CPUs; remove it")
    if rollout.expert_parallel:  # they ignore which experts are local, and read beyond their weights
        raise UserError("rollout.expert_parallel=true: vLLM's MoE kernels for CPUs don't support it; use false")
    if rollout.routing_replay and os.environ.get("VLLM_USE_V2_MODEL_RUNNER") != "1":
        raise UserError(
            "rollout.routing_replay=true: vLLM captures routes only in its V2 model runner, which CPUs lack without "
            "triton-cpu; use false, or learner.replay_routes"
        )
    if rollout.vllm.get("enable_chunked_prefill"):
        raise UserError("rollout.vllm.enable_chunked_prefill=true fails with seeded requests on CPUs; remove it")
