"""The checks of a run against this machine's GPUs, CPU and packages."""

import importlib.util
import os

import torch

from megarl.config import Config
from megarl.config.jobs import OFFLINE_JOBS
from megarl.config.rollout import RolloutConfig
from megarl.run.launcher import rank_count
from megarl.runtime.imports import without_wandb
from megarl.runtime.libraries.known_defects import defects_here
from megarl.runtime.libraries.patches import folder_of
from megarl.runtime.libraries.supported import COMMON, check_libraries, untested
from megarl.runtime.libraries.versions import described, installation, package_versions
from megarl.runtime.machine import check_shared_memory, has_bf16_products, unusable_gpus, usable_gpus
from megarl.runtime.messages.log import ADVICE
from megarl.runtime.messages.terminal import warn
from megarl.types import UserError

# Of the GPUs for which the choice of kernels has been checked against the libraries' sources.
KNOWN_CAPABILITIES = ((8, 0), (8, 6), (8, 9), (9, 0), (10, 0), (10, 3), (12, 0))


def libraries_of(config: Config, command: str) -> list[str]:
    """Return the libraries that a command needs on this machine. With Ray, only the engines' nodes need vLLM."""
    generates = command not in OFFLINE_JOBS and (config.rollout.placement != "ray" or folder_of("vllm"))
    return [*COMMON, *["megatron-core"] * (command != "eval"), *["vllm"] * bool(generates)]


def check_packages(config: Config, command: str) -> None:
    """Refuse the libraries that can't work, and warn of untested ones."""
    names = libraries_of(config, command)
    check_libraries(*names)
    uses_transformer_engine = command != "eval" and usable_gpus() and folder_of("transformer_engine")
    for name in untested([*names, *["transformer-engine"] * bool(uses_transformer_engine)]):
        warn(ADVICE, f"megarl is untested with {described(name)}; if the run fails, {installation(name)}")
    if command != "eval" and usable_gpus():
        for defect, version in defects_here(torch.cuda.get_device_capability()[0]):
            raise UserError(f"{defect.package} {version} {defect.effect}; run {defect.fix}")


def check_machine(config: Config, generates: bool = True) -> None:
    """Check ranks and engines against the GPUs of this machine; without GPUs, only the CPU's limits apply."""
    from megarl.rollout.engines.engine import check_node_count, engine_gpus, ranks_here
    from megarl.rollout.engines.options import check_engine_options

    check_shared_memory()
    gpus = usable_gpus()
    if unusable := unusable_gpus():
        if generates and "vllm" in package_versions(["vllm"]):
            raise UserError(
                f"torch {torch.__version__} can't use this machine's {unusable} GPUs, which the installed vLLM needs; "
                "megarl doctor says what to install"
            )
        warn(
            ADVICE,
            f"running on the CPU: torch {torch.__version__} can't use this machine's {unusable} GPUs; "
            "install its build for CUDA, or a newer driver (580 for CUDA 13)",
        )
    if gpus and (capability := torch.cuda.get_device_capability()) not in KNOWN_CAPABILITIES:
        warn(
            ADVICE,
            f"megarl is untested on {torch.cuda.get_device_name()} (compute capability {capability[0]}."
            f"{capability[1]}), and relies on its checks of kernels and gradients at the start of a run",
        )
    rollout = config.rollout
    size, on_these_nodes = rollout.gpus_per_node, generates and rollout.placement != "ray"
    if on_these_nodes and 0 < gpus < size:  # on a CPU an engine is that many processes
        raise UserError(
            f"rollout.tensor_parallel_size={rollout.tensor_parallel_size} needs {size} GPUs on a node; this machine "
            f"has {gpus}: lower it, or raise rollout.nodes_per_engine"
        )
    here = ranks_here() if "RANK" in os.environ else rank_count(config.learner, gpus)
    nodes = int(os.environ.get("WORLD_SIZE") or here) // here if here else 1
    if generates:  # a Ray cluster's hardware is checked once it is known
        check_engine_options(config, on_gpu=gpus > 0 or not on_these_nodes)
    if on_these_nodes and here:
        check_node_count(config, min(nodes, rollout.engine_nodes))
    if on_these_nodes and gpus:
        check_own_gpus(config, len(engine_gpus(config, here)) // size * (nodes // rollout.nodes_per_engine))
    if here and config.learner.tensor_model_parallel_size > here:
        warn(
            ADVICE,
            f"learner.tensor_model_parallel_size={config.learner.tensor_model_parallel_size} spans "
            f"nodes of {here} ranks, and is slow between them; use at most {here}",
            "learner.tensor_model_parallel_size",
        )
    if generates and (idle := idle_gpus(config.rollout, gpus, nodes)):
        warn(ADVICE, idle, "rollout.engines")
    if generates and config.rollout.placement == "ray" and importlib.util.find_spec("ray") is None:
        raise UserError("rollout.placement=ray needs ray: pip install ray, or set it to colocated")
    if "runtime_resources/working_dir_files" in os.path.realpath(config.run.dir):
        raise UserError(
            f"run.dir={config.run.dir} is in Ray's copy of the job's working_dir, which is on one node and which Ray "
            "may delete after the job; use an absolute path on a shared file system"
        )
    if config.run.wandb_project and importlib.util.find_spec("wandb") is None:
        raise UserError("run.wandb_project is set but wandb is not installed; pip install wandb, or set it to null")


def check_own_gpus(config: Config, room: int) -> None:
    """Check that engines with GPUs to themselves fit; `room` of them fit side by side on all nodes together."""
    rollout = config.rollout
    if rollout.placement == "disaggregated" and -(-rollout.engines // room) * config.engine_share > 1:
        raise UserError(
            f"rollout.engines={rollout.engines}, but the GPUs without a rank have room for {room} engine(s) of "
            f"rollout.tensor_parallel_size={rollout.tensor_parallel_size}; use at most {room}, or start fewer ranks"
        )


def idle_gpus(rollout: RolloutConfig, gpus: int, nodes: int = 1) -> str | None:
    """Return one line if engines could use more of the GPUs that each node has, else None."""
    most, gpus = gpus // rollout.gpus_per_node * (nodes // rollout.nodes_per_engine), gpus * nodes
    if rollout.placement != "colocated" or rollout.engines >= most:
        return None
    idle = gpus - rollout.engines * rollout.tensor_parallel_size
    return f"{idle} of {gpus} GPUs generate nothing; use rollout.engines={most} instead of {rollout.engines}"


def check_precision(config: Config) -> None:
    """Refuse a precision that the GPU lacks. On a CPU without bf16 instructions, bf16 runs no faster than fp32."""
    if config.model.precision == "fp8":  # only then: this imports Megatron
        with without_wandb():
            from megarl.learner.model import check_precision

        check_precision(config.model.precision)
    if config.model.precision == "bf16" and usable_gpus() and torch.cuda.get_device_capability() < (8, 0):
        raise UserError("model.precision=bf16 needs an Ampere or newer GPU; use model.precision=fp32 here")
    if config.model.precision == "bf16" and not (torch.cuda.is_available() or has_bf16_products()):
        warn(
            ADVICE,
            "model.precision=bf16: this CPU has no native bf16 matmul (AMX or AVX-512) and "
            "emulates it: unless vLLM serves this model only in bf16, fp32 is as fast here, and more exact",
            "model.precision",
        )
