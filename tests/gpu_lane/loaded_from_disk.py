"""A hook for a job's workers: after the first sync, their tensors must equal those that vLLM loads from disk.

Checksums precede repacking and quantization, so only this compares what the kernels read.
"""

import copy
import os
import re
import sys
from importlib.machinery import PathFinder
from pathlib import Path

import torch

RESULTS = "from disk"  # how the names of the files in the node's folder begin, which list the differences
NOT_WEIGHTS = re.compile(r"kv_cache|workspace|_buffer|capturer")


def tensors_of(model):
    """Return by path the device's tensors of a model's modules, and of the objects of vLLM that these hold."""
    tensors, visited = {}, set()

    def visit(path, value):
        if torch.is_tensor(value):
            if value.is_cuda and value.numel() and not NOT_WEIGHTS.search(path):
                tensors[path] = value
        elif isinstance(value, list | tuple | dict):
            for key, member in value.items() if isinstance(value, dict) else enumerate(value):
                visit(f"{path}.{key}", member)
        elif id(value) not in visited and _holds_tensors(value):
            visited.add(id(value))
            visit(path, getattr(value, "__dict__", {}))

    visit("model", model)
    return {re.sub(r"\._(modules|parameters|buffers)\b", "", path): tensor for path, tensor in tensors.items()}


def _holds_tensors(value):
    if getattr(value, "pass_weight", True) is False:  # a norm without weights has ones that no kernel reads
        return False
    return isinstance(value, torch.nn.Module) or type(value).__module__.startswith(
        ("vllm.model_executor", "vllm.v1.att")
    )


def _from_disk(worker):
    from vllm.config import set_current_vllm_config
    from vllm.model_executor.layers import rotary_embedding
    from vllm.model_executor.model_loader import get_model

    config = copy.copy(worker.vllm_config)
    config.load_config, config.compilation_config = map(copy.copy, (config.load_config, config.compilation_config))
    config.load_config.load_format = "safetensors"
    config.compilation_config.static_forward_context, config.compilation_config.static_all_moe_layers = {}, []
    rotary_embedding._ROPE_DICT.clear()  # or both models would share their tables
    with set_current_vllm_config(config):
        return get_model(vllm_config=config)


def differences(worker):
    with worker._sync_model.adapters.unwrapped():
        synced = tensors_of(worker.get_model())
    expected = tensors_of(_from_disk(worker))
    assert len(expected) >= len([*worker.get_model().parameters()]) // 2
    for name, tensor in expected.items():
        if name not in synced:
            yield f"after a sync, an engine has no {name}"
            continue
        actual, loaded = synced[name].cpu().float(), tensor.cpu().float()
        # The tests' models are stored in float32. Where vLLM keeps that, as in routers, the learner's bf16 arrives.
        if not torch.equal(actual, loaded) and not torch.equal(actual, loaded.bfloat16().float()):
            yield f"after a sync, an engine's {name} differs from the one that is loaded from disk"


def _compare_after_the_first_sync(extension):
    receive, results = extension.sync_receive, Path(os.environ["EMULATED_NODE"], RESULTS)

    def receive_and_compare(worker):
        extension.sync_receive = receive
        receipt = receive(worker)
        if not any(Path("run").glob("checkpoints/step_*")):  # else these may be trained weights
            Path(f"{results} {os.getpid()}").write_text("\n".join(differences(worker)))
        return receipt

    extension.sync_receive = receive_and_compare


class _PatchingFinder:
    """Patches the extension when vLLM imports it. That import ties a worker's life to its engine's, so it must not
    happen before the worker is forked."""

    def find_spec(self, name, path, target=None):
        if name != "megarl.rollout.weight_sync.vllm_worker":
            return None
        spec = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_patch(module):
            execute(module)
            _compare_after_the_first_sync(module.Extension)

        spec.loader.exec_module = execute_and_patch
        return spec


if __name__ == "hook" and os.environ.get("MEGARL_PROCESS", "").startswith("engine"):
    sys.meta_path.insert(0, _PatchingFinder())
