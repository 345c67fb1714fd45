"""TRL's side of the step benchmark on a GPU: GRPO with colocated vLLM.

It prints a line of JSON when it is ready, waits for a line on its standard input, and then prints one for each step.
"""

import argparse
import json
import os
import random
import sys
import time
from collections import Counter
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Any, TextIO

import torch
from datasets import Dataset
from transformers import TrainerCallback
from trl import GRPOConfig, GRPOTrainer
from trl.extras.profiling import ProfilingContext
from trl.generation import vllm_generation

DEFAULT_MICRO_BATCH = 8


class Steps(TrainerCallback):
    """Counts a step's work, and reports it."""

    def __init__(self, reports: TextIO) -> None:
        self.counts = Counter[str]()
        self.phases = Counter[str]()  # seconds, by the names of TRL's own profiler
        self._reports = reports
        self._step_began = 0.0

    def on_train_begin(self, *_: Any, **__: Any) -> None:
        print(json.dumps({"ready": time.time(), "trl": metadata.version("trl")}), file=self._reports)
        sys.stdin.readline()
        self._step_began = time.perf_counter()

    def on_optimizer_step(self, *_: Any, **__: Any) -> None:
        self.counts["updates"] += 1

    def on_step_end(self, *_: Any, **__: Any) -> None:
        torch.cuda.synchronize()
        now = time.perf_counter()
        facts = {"seconds": now - self._step_began, "gib": torch.cuda.max_memory_reserved() / 2**30}
        print(json.dumps(facts | self.counts | {"phases": self.phases}), file=self._reports)
        self.counts.clear()
        self.phases.clear()
        self._step_began = now

    def reward(self, completion_ids: list[list[int]], **_: Any) -> list[float]:
        self.counts["tokens"] += sum(map(len, completion_ids))
        self.counts["samples"] += len(completion_ids)
        return [random.random() for _ in completion_ids]


def main() -> None:
    options = arguments()
    steps = Steps(os.fdopen(os.dup(1), "w", buffering=1))
    os.dup2(2, 1)  # whatever the libraries print goes to standard error

    class Counting(GRPOTrainer):
        def _compute_loss(self, model: Any, inputs: dict[str, Any]) -> Any:
            steps.counts["computed"] += inputs["prompt_ids"].numel() + inputs["completion_ids"].numel()
            return super()._compute_loss(model, inputs)

    def add_phase(context: ProfilingContext, seconds: float) -> None:
        steps.phases[context.name.split(".", 1)[1]] += seconds

    ProfilingContext._log_metrics = add_phase
    # With its share of the GPU, vLLM would measure the free memory, which the other settings change meanwhile.
    vllm_generation.LLM = partial(vllm_generation.LLM, kv_cache_memory_bytes=options.cache_bytes)
    rows = [json.loads(line) for line in options.prompts.read_text().splitlines()]
    data = Dataset.from_list([{"prompt": row["question"]} for row in rows])
    Counting(options.model, steps.reward, config_of(options), data, callbacks=[steps]).train()


def config_of(options: argparse.Namespace) -> GRPOConfig:
    """TRL's defaults, or with --micro-batch its fastest setting that keeps fp32 master weights."""
    micro_batch = options.micro_batch or DEFAULT_MICRO_BATCH
    tuned = {"gradient_checkpointing": False, "logging_nan_inf_filter": False, "use_liger_kernel": options.liger}
    return GRPOConfig(
        output_dir=str(options.out),
        num_generations=options.samples,
        max_completion_length=options.response_tokens,
        per_device_train_batch_size=micro_batch,
        gradient_accumulation_steps=options.prompts_per_step * options.samples // micro_batch,
        learning_rate=options.lr,
        max_steps=1_000_000,  # the benchmark ends the run
        use_vllm=True,
        vllm_max_model_length=options.prompt_tokens + options.response_tokens,
        vllm_gpu_memory_utilization=0.02,  # vLLM only checks that so much is free
        vllm_importance_sampling_mode="token_truncate",  # the default may mask whole responses
        report_to="none",
        save_strategy="no",
        disable_tqdm=True,
        **(tuned if options.micro_batch else {}),
    )


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", required=True)
    for name in ("prompts", "out"):
        parser.add_argument(f"--{name}", type=Path, required=True)
    for name in ("prompts-per-step", "samples", "prompt-tokens", "response-tokens", "cache-bytes"):
        parser.add_argument(f"--{name}", type=int, required=True)
    parser.add_argument("--lr", type=float, required=True)
    parser.add_argument("--micro-batch", type=int, help="responses in a backward pass; without it, TRL's defaults")
    parser.add_argument("--liger", action="store_true", help="Liger's fused layers")
    return parser.parse_args()


if __name__ == "__main__":
    main()
