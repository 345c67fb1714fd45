"""On a CPU, fork a command's ranks and engines from its own process, instead of starting an interpreter for each.

They share the imports of torch and transformers, and import Megatron or vLLM while the preflight checks run. The forks
come before those checks, so they inherit no data, no threads and none of the user's code.
"""

import importlib
import os
import sys
from functools import partial

from megarl.config import Config
from megarl.rollout.engines.engine import engine_environment
from megarl.run.launcher import rank_count
from megarl.runtime.fork import startup
from megarl.runtime.fork.standby import fork_standby, set_title
from megarl.runtime.imports import importing, without_wandb
from megarl.runtime.machine import usable_gpus

RANK, ENGINE = "megarl.cli", "megarl.rollout.engines.worker"
MOST = 8  # forks of each kind: the config has not been checked yet. Further ones start as new interpreters.
SHARED = (
    "transformers.models.auto.tokenization_auto",
    "transformers.modeling_utils",
    "torch.distributed.checkpoint",
    "torch._dynamo",
)


def prefork(config: Config, command: str) -> None:
    """Fork the processes that `megarl COMMAND` will start, if this process was started for that. See `fork_standby`."""
    added, startup.added_variables = startup.added_variables, None
    if added is None:
        return
    if not usable_gpus() and "megarl.learner" not in sys.modules:  # whose patches of torch mustn't reach an engine
        _import_shared()
        if command == "eval":
            _fork_engines(config)
        else:
            for rank in range(min(rank_count(config.learner, gpus=0), MOST)):
                fork_standby(RANK, partial(_prepare_rank, config, command, rank), {}, new_session=True)
    for name in added:
        del os.environ[name]


def _import_shared() -> None:
    name = "TORCH_COMPILE_DISABLE"  # read at import; set for engines on a CPU, where ranks compile nothing either
    before, os.environ[name] = os.environ.pop(name, None), "1"
    with importing():
        for module in SHARED:
            importlib.import_module(module)
    del os.environ[name]
    if before is not None:
        os.environ[name] = before


def _prepare_rank(config: Config, command: str, rank: int) -> None:
    if rank == 0 and command == "train":
        _fork_engines(config)
    with without_wandb():
        importlib.import_module(f"megarl.{command}")


def _fork_engines(config: Config) -> None:
    if config.rollout.placement != "ray":
        for _ in range(min(config.rollout.engines, MOST)):
            fork_standby(ENGINE, _prepare_engine, engine_environment(config, 0))  # the same for all engines on a CPU


def _prepare_engine() -> None:
    from huggingface_hub import constants

    from megarl.rollout.engines.vllm_process import import_vllm

    set_title(ENGINE)  # by which memory/engines finds it
    constants.HF_HUB_OFFLINE = True  # the variable was read before the fork
    import_vllm()
