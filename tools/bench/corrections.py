"""Time the learner's part of a step with each mismatch correction, in turns, against a step without one.

    python tools/bench/corrections.py [--config quickstart] [--prompts 16] [--samples 8] [--repeats 9] [key=value ...]

One rank annotates the samples, updates and computes the update's metrics, as the training loop does. The samples are
those of update.py; the engine's log-probs are random. On CPUs this measures CPU time. Prints the median seconds, and
the median ratio to the uncorrected step of the same turn. --out writes them as JSON.
"""

import argparse
import json
import os
import statistics
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch

from megarl.batch import Batch, build_demonstration_batch
from megarl.config import Config, load_config
from megarl.data.chat.tokenizer import load_tokenizer
from megarl.data.prompts import load_prompts
from megarl.learner.learner import Learner
from megarl.learner.mesh import Mesh
from megarl.learner.scatter import scatter
from megarl.models.family import read_hf_config
from megarl.monitoring.metrics import update_metrics

ONE_RANK = ["learner.world_size=1", "learner.tensor_model_parallel_size=1", "learner.pipeline_model_parallel_size=1"]
TIS: dict[str, Any] = {"mismatch": "token_tis"}
VARIANTS: dict[
    str, tuple[dict[str, Any], bool]
] = {  # (fields of the recipe, whether the first update is left unscored)
    "none": ({}, True),
    "token_tis": (TIS, True),
    "token_tis, scored in a pass of its own": (TIS, False),
    "score centering": ({"score_centering": True}, True),
    "token_tis and score centering": (TIS | {"score_centering": True}, True),
}


def samples(config: Config, prompts: int, count: int, vocabulary: int) -> Batch:
    """Return a batch with `count` random responses to each of the first `prompts` prompts."""
    rng = np.random.default_rng(0)
    asked = load_prompts(config.data, "train", load_tokenizer(config.model.path)).prompts[:prompts]
    most = config.rollout.max_response_tokens
    pairs = [
        (prompt.token_ids, rng.integers(2, vocabulary, rng.integers(most // 4, most + 1)))
        for prompt in asked
        for _ in range(count)
    ]
    batch = build_demonstration_batch(pairs)
    batch.prompt_index = torch.arange(len(batch)) // count
    return batch


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--config", default="quickstart")
    parser.add_argument("--prompts", type=int, default=16)
    parser.add_argument("--samples", type=int, default=8, help="of each prompt")
    parser.add_argument("--repeats", type=int, default=9, help="turns, after one that warms up")
    parser.add_argument("--out", type=Path, help="write the numbers as JSON")
    parser.add_argument("overrides", nargs="*", metavar="section.key=value")
    options = parser.parse_args()
    config = load_config(
        options.config, [*ONE_RANK, f"schedule.prompts_per_step={options.prompts}", *options.overrides]
    )
    mesh = Mesh(config.learner)
    learner = Learner(config, config.recipe, read_hf_config(config.model.path), mesh)
    plain = samples(config, options.prompts, options.samples, learner.arch.vocab_size)
    plain.rollout_logprobs = -torch.rand(len(plain.tokens)) * plain.mask
    listing = with_top_logprobs(plain, config.recipe.centering_top_k, learner.arch.vocab_size)
    seconds: dict[str, list[float]] = {name: [] for name in VARIANTS}
    for _ in range(1 + options.repeats):
        for name, (fields, defers) in VARIANTS.items():
            learner.recipe = config.recipe.model_copy(update=fields)
            seconds[name].append(step_seconds(learner, listing if learner.recipe.score_centering else plain, defers))
    result = {
        name: {
            "seconds": statistics.median(times[1:]),
            "ratio": statistics.median(own / base for own, base in zip(times[1:], seconds["none"][1:], strict=True)),
        }
        for name, times in seconds.items()
    }
    print(json.dumps(result, indent=2))
    if options.out:
        options.out.write_text(json.dumps(result, indent=2) + "\n")
    mesh.close()


def with_top_logprobs(batch: Batch, top_k: int, vocabulary: int) -> Batch:
    """Return a copy of the batch that lists `top_k` distinct random tokens for each sampled one."""
    listing = batch.select(torch.arange(len(batch)))
    rows = 1 + int(batch.mask.sum())
    listing.top_rows = (batch.mask.cumsum(0) * batch.mask).long()
    listing.top_ids = ((torch.randint(vocabulary, (rows, 1)) + torch.arange(top_k)) % vocabulary).int()
    listing.top_logprobs = torch.randn(rows, top_k + 1).log_softmax(1)[:, :top_k].contiguous()
    listing.top_logprobs[0] = -torch.inf
    return listing


def step_seconds(learner: Learner, batch: Batch, defers: bool) -> float:
    """Take a step on the batch, and return its duration."""
    clock = time.perf_counter if learner.mesh.device.type == "cuda" else time.process_time
    began = clock()
    annotated = learner.annotate(scatter(learner, batch), defer_first=defers)
    updates = [learner.update(minibatch, 0) for minibatch in learner.updates(annotated)]
    update_metrics(learner.recipe, updates, learner.mesh)
    if learner.mesh.device.type == "cuda":
        torch.cuda.synchronize()
    return clock() - began


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    main()
