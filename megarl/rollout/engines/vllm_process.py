"""Prepares a process to run vLLM: its imports, temporary files, tokenizer and network address."""

import os
import tempfile
from pathlib import Path
from typing import Any

import psutil

from megarl.models.storage.hugging_face import copy_model_files
from megarl.models.storage.tokenizer_files import tokenizer_corrections
from megarl.rollout.engines.vllm_releases import release_options
from megarl.runtime.imports import hidden, importing
from megarl.runtime.processes import SCRATCH


def import_vllm() -> None:
    """Import the vLLM modules that an engine needs.

    If torch.compile is disabled, Inductor's lowerings are hidden from vLLM, which would load them only to patch them.
    """
    unused_modules = ["torch._inductor.lowering"] if os.environ.get("TORCH_COMPILE_DISABLE") == "1" else []
    with importing():
        with hidden(*unused_modules):
            import vllm
        import vllm.entrypoints.llm  # noqa: F401


def use_scratch() -> None:
    """Put temporary files, such as vLLM's rendezvous file and sockets, in the scratch folder that the parent removes.

    Call this after importing vLLM: the imports choose the folders of caches, which must outlive the scratch folder.
    """
    if scratch := os.environ.get(SCRATCH):
        tempfile.tempdir = scratch
        os.environ.setdefault("VLLM_RPC_BASE_PATH", scratch)


def tokenizer_options(model: str) -> dict[str, Any]:
    """Return the `tokenizer` argument for vllm.LLM if transformers would misread the model's tokenizer, or else {}.

    The argument names a corrected copy, which this writes to the scratch folder. vLLM decodes with the tokenizer to
    find stop strings.
    """
    if not tokenizer_corrections(model):
        return {}
    folder = Path(tempfile.mkdtemp(prefix="tokenizer"))
    copy_model_files(model, folder)
    return {"tokenizer": str(folder)}


def run_follower(options: dict[str, Any]) -> None:
    """Run this follower node's vLLM workers for a multi-node engine, whose leader node commands them.

    This never returns: it blocks until a worker ends, and then raises RuntimeError.
    """
    from vllm import EngineArgs
    from vllm.usage.usage_lib import UsageContext
    from vllm.v1.executor.multiproc_executor import MultiprocExecutor

    use_scratch()
    config = EngineArgs(**release_options() | options).create_engine_config(UsageContext.LLM_CLASS, headless=True)
    MultiprocExecutor(config, monitor_workers=False).start_worker_monitor(inline=True)
    raise RuntimeError("a vLLM worker has ended")


def use_node_address(address: str) -> None:
    """Set the environment variables that make vLLM and gloo use this IP address of the node.

    By themselves they may pick an address that other nodes can't reach. An existing GLOO_SOCKET_IFNAME is kept.
    """
    os.environ["VLLM_HOST_IP"] = address
    for interface, interface_addresses in psutil.net_if_addrs().items():
        if any(entry.address == address for entry in interface_addresses):
            os.environ.setdefault("GLOO_SOCKET_IFNAME", interface)
