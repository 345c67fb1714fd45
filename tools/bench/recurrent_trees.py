"""Compare updates of Qwen3.5 and Nemotron with and without shared prefixes, in turns, on one CPU rank in fp32.

    python tools/bench/recurrent_trees.py [--models qwen3_5,nemotron] [--workloads long_prompts,episode,math]

The models are random, and an eighth as wide as Qwen3.5-4B and Nemotron 3 Nano, with the published head sizes and mix of
layers. For each workload this prints a line of JSON: the speed-up of each pair of updates in CPU time, the recurrent
kernels' share of an unshared update, the speed-up that this share would allow if they ran on whole paths, the ratio of
peak memory, and what learner.share_prompts=auto chooses. Linux only.
"""

import argparse
import ctypes
import json
import re
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch
from torch import Tensor
from transformers import AutoConfig, AutoModelForCausalLM

from megarl.batch import Credit
from megarl.batches.samples import SelectedSamples
from megarl.config import parse_config
from megarl.learner.learner import Learner
from megarl.learner.mesh import Mesh
from megarl.learner.modules import delta_net
from megarl.learner.scatter import scatter
from megarl.models.family import read_hf_config
from megarl.ops import mamba
from megarl.ops.recurrent_tree import run_recurrent
from megarl.types import Prompt, Sample, SampleGroup

# fmt: off
MODELS: dict[str, dict[str, Any]] = {  # the vocabularies leave the output layer its share of the parameters
    "qwen3_5": {
        "model_type": "qwen3_5_text", "num_hidden_layers": 4, "vocab_size": 3880, "hidden_size": 320,
        "intermediate_size": 1152, "num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 256,
        "linear_num_key_heads": 2, "linear_num_value_heads": 4,
    },
    "nemotron": {
        "model_type": "nemotron_h", "hybrid_override_pattern": "MEMEM*EME", "vocab_size": 2816, "hidden_size": 336,
        "num_attention_heads": 4, "num_key_value_heads": 1, "head_dim": 128, "mamba_num_heads": 8, "n_groups": 1,
        "mamba_head_dim": 64, "ssm_state_size": 128, "n_routed_experts": 16, "num_experts_per_tok": 6,
        "moe_intermediate_size": 232, "moe_shared_expert_intermediate_size": 464,
    },
}
# fmt: on
MICRO_BATCH_TOKENS = 3072


def _group(prompt_tokens: int, samples: list[Sample]) -> SelectedSamples:
    prompt = Prompt("", "", np.random.default_rng(0).integers(2, 2000, prompt_tokens, np.int32), "", "")
    credit = Credit(torch.ones(len(samples), dtype=torch.bool), torch.ones(len(samples)).double())
    return SelectedSamples([SampleGroup(prompt, samples)], credit)


def _sample(index: int, tokens: int) -> Sample:
    zeros = np.zeros(tokens, np.int32)
    token_ids = np.random.default_rng(1 + index).integers(2, 2000, tokens, np.int32)
    return Sample(index, token_ids, zeros.astype(np.float32), "", "stop", zeros)


def _responses(prompt_tokens: int, response_tokens: int) -> SelectedSamples:
    return _group(prompt_tokens, [_sample(index, response_tokens) for index in range(8)])


def _episode(prompt_tokens: int = 128, turns: int = 20, half: int = 24) -> SelectedSamples:
    """The first half of each turn is sampled, and the history goes on without it."""
    sample, places = _sample(0, 2 * half * turns), np.arange(2 * half * turns, dtype=np.int32)
    sample.sampled = (places // half % 2 == 0) | (places == places[-1])
    sample.parents = (prompt_tokens + places - 1 - half * (places % (2 * half) == half)).astype(np.int32)
    return _group(prompt_tokens, [sample])


WORKLOADS: dict[str, Callable[[], SelectedSamples]] = {
    "long_prompts": partial(_responses, 768, 256),
    "episode": _episode,
    "math": partial(_responses, 32, 352),
}


def _learner(folder: str, keys: dict[str, Any]) -> Learner:
    torch.manual_seed(0)
    AutoModelForCausalLM.from_config(AutoConfig.for_model(**keys)).save_pretrained(folder)
    config = parse_config(
        {
            "model": {"path": folder, "precision": "fp32"},
            "data": {"train": "arithmetic", "max_prompt_tokens": 768},
            "recipe": "reinforce",
            "optim": {"lr": 1e-30},  # every update begins at the same weights
            "learner": {"micro_batch_tokens": MICRO_BATCH_TOKENS},
        }
    )
    return Learner(config, config.recipe, read_hf_config(folder), Mesh(config.learner))


def _update(learner: Learner, samples: SelectedSamples, shares: bool) -> float:
    """Plan a step and update once; return the CPU seconds."""
    learner.share_prompts, began = shares, time.process_time()
    for minibatch in learner.updates(learner.annotate(scatter(learner, samples))):
        learner.update(minibatch, step=0)
    return time.process_time() - began


def _kernel_seconds(update: Callable[[], object]) -> float:
    """Return the CPU seconds of an update's recurrent kernels, forward and backward, by running each a second time."""
    seconds = []

    def timed(
        kernel: Any, packed: Any, streams: Sequence[Tensor], parameters: Sequence[Tensor] = (), **options: Any
    ) -> Tensor:
        copies = [[x.detach().requires_grad_() for x in tensors] for tensors in (streams, parameters)]
        began = time.process_time()
        output = run_recurrent(kernel, packed, copies[0], copies[1], **options)
        output.backward(torch.ones_like(output))
        seconds.append(time.process_time() - began)
        return run_recurrent(kernel, packed, streams, parameters, **options)

    with mock.patch.object(delta_net, "run_recurrent", timed), mock.patch.object(mamba, "run_recurrent", timed):
        update()
    return sum(seconds)


def _peak_mib(update: Callable[[], object]) -> float:
    """Return by how much an update raises the process's resident memory at most."""

    def status(key: str) -> float:
        return int(re.findall(rf"{key}:\s+(\d+)", Path("/proc/self/status").read_text())[0]) / 1024

    ctypes.CDLL(None).malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5")
    before = status("VmRSS")
    update()
    return status("VmHWM") - before


def _compare(learner: Learner, samples: SelectedSamples, repeats: int) -> dict[str, Any]:
    shared, unshared = (partial(_update, learner, samples, shares) for shares in (True, False))
    peaks = _peak_mib(shared), _peak_mib(unshared)  # these also warm up
    pairs = [(shared(), unshared()) for _ in range(repeats)]
    kernel_share = _kernel_seconds(unshared) / float(np.median([slow for _, slow in pairs]))
    learner.share_prompts = True
    plan = scatter(learner, samples).plan
    learner.share_prompts = "auto"
    return {
        "tokens": [plan.tokens, plan.unshared_tokens],
        "speed_ups": [round(slow / fast, 2) for fast, slow in pairs],
        "kernel_share": round(kernel_share, 2),
        "allowed": round(1 / (kernel_share + (1 - kernel_share) * plan.tokens / plan.unshared_tokens), 2),
        "peak_memory_ratio": round(peaks[0] / peaks[1], 2),
        "auto_shares": scatter(learner, samples).plan.share_prompts,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", default=",".join(MODELS))
    parser.add_argument("--workloads", default=",".join(WORKLOADS))
    parser.add_argument("--repeats", type=int, default=3, help="pairs of updates")
    options = parser.parse_args()
    for model in options.models.split(","):
        with tempfile.TemporaryDirectory() as folder:
            learner = _learner(folder, MODELS[model])
            _update(learner, _responses(8, 8), shares=True)  # the optimizer allocates its state
            for workload in options.workloads.split(","):
                figures = _compare(learner, WORKLOADS[workload](), options.repeats)
                print(json.dumps({"model": model, "workload": workload} | figures), flush=True)
            learner.mesh.close(last=False)


if __name__ == "__main__":
    main()
