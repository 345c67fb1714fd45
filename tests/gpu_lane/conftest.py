"""The emulated-GPU lane: its server, and the CPU's references."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import emulated_gpu
import pytest
import torch
from safetensors.torch import load_file, save_file
from tiny_models import QWEN_ROPE, make_model, plant_large_biases

import megarl

HERE = Path(__file__).parent
sys.path.append(str(HERE.parent / "learner"))  # for layout_ranks' batch
LLAMA_ROPE = {"rope_type": "default", "rope_theta": 50.0}  # far from Megatron's default
MODELS = {
    "deep": ("qwen3_moe", {"num_hidden_layers": 7, "tie_word_embeddings": True}),
    "llama": ("llama", {"rope_parameters": LLAMA_ROPE}),
    "gpt_oss": ("gpt_oss", {"head_dim": 64}),  # as published, which cuDNN's sinks need
    "many_heads": ("nemotron_moe", {"mamba_num_heads": 32, "mamba_head_dim": 8}),  # FP8 needs shards of 16 rows
    "on_fp8_grid": ("qwen2", {}),  # as a model that was published in FP8
    "large_biases": ("qwen2", QWEN_ROPE),
    "all_experts": ("gpt_oss", {"head_dim": 64, "num_experts_per_tok": 4}),  # padded batches replay no routes
}


@pytest.fixture(scope="session")
def emulated() -> dict[str, str]:
    """The environment for a process that imports emulated_gpu. Where that can't work, CI fails, and others skip."""
    if reason := emulated_gpu.missing():
        (pytest.fail if os.environ.get("CI") else pytest.skip)(reason)
    paths = [
        HERE.parent,
        HERE.parent / "support",
        HERE.parent / "learner",
        *filter(None, [os.environ.get("PYTHONPATH")]),
    ]
    return os.environ | {"PYTHONPATH": os.pathsep.join(map(str, paths))}


@pytest.fixture(scope="module")
def lane(emulated, mesh, tmp_path_factory):
    """lane(case, bug=None) -> the answer of lane_server.py."""
    from fp8_reference import errors_of_transformers
    from lane_cases import Case
    from lane_gradients import make_learner, measure, the_batch

    folder = tmp_path_factory.mktemp("lane")

    def run(text, bug=None):
        case = Case(text)
        if not (folder / case.model).exists():
            _make_bf16_model(folder / case.model)
        if "self_check" not in case.words:
            write_references(case)
        print(json.dumps([text, bug]), file=server.stdin, flush=True)
        answer = server.stdout.readline()
        assert answer, "the lane's server has ended"
        return json.loads(answer)

    def write_references(case):
        if not (file := folder / f"{case.reference.text}.pt").exists():
            config = case.reference.config(folder, "fp32")
            config = config.model_copy(update={"learner": config.learner.model_copy(update={"share_prompts": False})})
            torch.save(measure(make_learner(config, mesh)), file)
        for rounding in case.roundings:
            if not (file := folder / f"{case.model_and_batch.text} {rounding}.json").exists():
                batch = the_batch(case.model_and_batch.config(folder))
                file.write_text(json.dumps(errors_of_transformers(folder / case.model, batch, rounding)))

    command = [sys.executable, HERE / "lane_server.py", folder]
    with subprocess.Popen(command, env=emulated, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as server:
        yield run
        server.kill()


def _make_bf16_model(folder):
    """A tiny model whose float32 weights are exact in bf16, so that both sides start from the same function.

    Its layers' matrices are halved: they would amplify rounding errors more than a trained model's, and hide bugs.
    """
    if folder.name == "trained":  # a random model's tokens have nearly the same hidden states
        shutil.copytree(Path(megarl.__file__).parent / "data/base_model", folder)
        return
    family, changes = MODELS.get(folder.name, (folder.name, {}))
    file = make_model(folder, family, **changes) / "model.safetensors"
    tensors = load_file(file)
    tensors |= {
        name: tensor.bfloat16().float() / (2 if ".layers." in name and tensor.dim() > 1 else 1)
        for name, tensor in tensors.items()
        if tensor.is_floating_point()
    }
    if family == "olmo3":  # a norm follows each of its branches, queries and keys, and would undo the halving
        tensors |= {name: x / 2 for name, x in tensors.items() if ".layers." in name and "norm" in name}
    if folder.name == "on_fp8_grid":  # for the blockwise recipe, whose scales are powers of two
        tensors |= {name: (256 * x).to(torch.float8_e4m3fn).float() / 256 for name, x in tensors.items() if x.dim() > 1}
    if folder.name == "large_biases":
        plant_large_biases(tensors, seed=3)
    save_file(tensors, file, metadata={"format": "pt"})
