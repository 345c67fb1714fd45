"""Simulate a cluster around the real rank 0: does our Python keep 128 engines and 64 learner GPUs busy?

    python tools/bench/cluster.py [--modes synchronous,partial,in_flight] [--out FILE] [key=value ...]

The training loop, controller, router, grading, journal, batching, metrics and logs are megarl's. Engines, the learner's
passes and the weight sync's transfer only take the time that H100s would. It runs in real time, on one busy core.
"""

import argparse
import gc
import json
import multiprocessing
import pickle
import random
import resource
import statistics
import tempfile
import time
from collections.abc import Iterable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import torch
from scripted_engines import Script, Timeline, start_engines
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig

from megarl import train
from megarl.batches.packing import MicroBatch
from megarl.config import Config, parse_config
from megarl.config.overrides import apply_overrides
from megarl.learner import learner
from megarl.learner.mesh import Mesh
from megarl.learner.trainable import Trainable
from megarl.loop.job import Job
from megarl.models.storage.find_model import model_folder
from megarl.rollout.engines import supervisor
from megarl.rollout.engines.engine import EngineHandle
from megarl.rollout.weight_sync.coordinator import WeightSync
from megarl.workers.ipc import Stream

TRAINING_RATE = 5762  # tokens a second on a GPU, forward and backward
LAUNCHES_PER_TOKEN, QUEUED_LAUNCHES = 0.18, 1024  # kernels of the former; how far the host may run ahead of them
SYNC_SECONDS, NETWORK_RATE = 3.5, 2e9  # the latter: bytes a second over gloo
STALE = ["schedule.max_staleness=4", "recipe.old_policy=rollout"]  # the longest responses take about five steps
MODES = {  # settings, steps to warm up, and steps that are measured
    "synchronous": ([], 0, 1),
    "partial": ([*STALE, "schedule.partial_rollouts=2048"], 5, 5),
    "in_flight": ([*STALE, "rollout.weight_update=in_flight"], 5, 5),
}
RECORDED = [
    "response/length",
    "staleness/mean",
    "time/rollout",
    "time/scatter",
    "time/annotate",
    "time/update",
    "time/weight_sync",
]
WORDS = "so the sum of is and we get then wait let me check that x y = + - \\frac{1}{2} therefore since .\n\n"


@dataclass
class Gpus:
    """The learner's GPUs, and what the loop has waited for that is not our Python."""

    ranks: int
    speed: float
    timeline: Any
    excused: float = 0.0  # seconds of passes, transfers and generation
    starved: float = 0.0  # seconds within passes in which their queue was empty
    marks: list[dict[str, float]] = field(default_factory=list)  # running totals, at the end of each step

    def run_pass(
        self, mesh: Mesh, chunks: Any, micros: list[MicroBatch], batch: Any, head: Any, width: int, **more: Any
    ) -> tuple[torch.Tensor, float]:
        """Launch kernels. Each launch needs the GIL, so rank 0's other threads can let the queue run empty."""
        launches = int(LAUNCHES_PER_TOKEN * sum(micro.inputs.numel() for micro in micros))
        each = 1 / (LAUNCHES_PER_TOKEN * TRAINING_RATE * self.speed * (1 if more.get("loss") else 3))
        free = began = time.monotonic()
        tiny = torch.zeros(1)
        for _ in range(launches):
            tiny.add_(1)
            free = max(free, now := time.monotonic()) + each
            if free - now > QUEUED_LAUNCHES * each:
                time.sleep(free - now - 0.9 * QUEUED_LAUNCHES * each)
        time.sleep(max(free - time.monotonic(), 0))
        self.excused += launches * each
        self.starved += time.monotonic() - began - launches * each
        logprobs = batch.rollout_logprobs  # the entropy must fit them, or the engines' sampler would count as biased
        return torch.stack([logprobs, -logprobs])[:width], 0.0

    def sync(self, *_: Any) -> None:
        time.sleep(SYNC_SECONDS / self.speed)
        self.excused += SYNC_SECONDS / self.speed

    def scatter(self, parts: Iterable[Any]) -> Any:
        own, *others = parts
        for part in others:
            time.sleep(len(pickle.dumps(part)) / NETWORK_RATE)
        return own

    def mark(self) -> None:
        totals = {name: getattr(self.timeline, name) for name in ("decoding", "prefilling", "tokens")}
        times = {"seconds": time.monotonic(), "cpu": time.process_time(), "main_thread": time.thread_time()}
        self.marks.append(totals | times | {"excused": self.excused, "starved": self.starved})


def scripted_trainer(gpus: Gpus) -> type[train.Trainer]:
    class Trainer(train.Trainer):
        def begin(self, resume: bool) -> None:
            super().begin(resume)
            self.job.mesh.dp_size, self.job.mesh.scatter = gpus.ranks, gpus.scatter
            self.learner.share_prompts, self.learner.backward_end_time = False, 0.0
            gpus.mark()

        def rollout(self, step: int) -> Any:
            began, rollout, timeline = time.monotonic(), super().rollout(step), gpus.timeline
            ended = max(timeline.finished[step], timeline.finished[-1])
            gpus.excused += max(ended - max(began, timeline.began[step]), 0)
            return rollout

        def sync_weights(self) -> None:
            began = time.monotonic()
            super().sync_weights()
            gpus.excused += gpus.timeline.paused - began if self.config.schedule.max_staleness else 0

    return Trainer


def write_inputs(folder: Path, tokenizer: Any, problems: int) -> None:
    """A tiny model, whose weights nothing reads, and problems of about 200 tokens whose answer is 7."""
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 1, "num_hidden_layers": 1}
    ends = {"eos_token_id": tokenizer.eos_token_id, "max_position_embeddings": 32768}
    AutoModelForCausalLM.from_config(LlamaConfig(vocab_size=len(tokenizer), **sizes, **ends)).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    rows = ({"question": f"{i}: {some_text(i, 100)}", "answer": "7"} for i in range(problems))
    (folder / "problems.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def some_text(seed: int, words: int) -> str:
    return " ".join(random.Random(seed).choices([*WORDS.split(" "), *map(str, range(20))], k=words))


def config_of(folder: Path, overrides: list[str]) -> Config:
    values = {
        "run": {"dir": str(folder / "run"), "checkpoint_every": 0, "export": False, "accept": ["no_updates"]},
        "model": {"path": str(folder)},
        "data": {"train": str(folder / "problems.jsonl"), "chat_template": False, "max_prompt_tokens": 1024},
        "recipe": "grpo",
        "reward": {"workers": 8},
        "schedule": {"prompts_per_step": 1024, "samples_per_prompt": 8, "minibatch_prompts": 256},
        "learner": {"micro_batch_tokens": 17408, "cpu_threads": 1},
        "rollout": {"engines": 128, "placement": "disaggregated", "load_balancing": "queue"},
    }
    apply_overrides(values, ["rollout.max_response_tokens=16000", "rollout.max_sequences=96", *overrides])
    return parse_config(values)


def simulate(mode: str, options: argparse.Namespace) -> dict[str, float]:
    """Return means over the measured steps. This process becomes rank 0, and is of no other use afterwards."""
    settings, warmup, measured = MODES[mode]
    ahead = 4 * bool(warmup)  # the last steps of a run have no later ones to fill the engines
    tokenizer = AutoTokenizer.from_pretrained(model_folder(options.tokenizer))
    steps = (options.steps or measured) + warmup
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        config = config_of(folder, [*settings, f"run.steps={steps + ahead + 1}", *options.overrides])
        write_inputs(folder, tokenizer, 8 * config.schedule.prompts_per_step)

        def tokens(text: str, *end: int) -> np.ndarray:
            return np.array([*tokenizer(text, add_special_tokens=False)["input_ids"], *end], np.int32)

        wrong, right = (tokens(f" \\boxed{{{answer}}}", tokenizer.eos_token_id) for answer in (8, 7))
        gpus = Gpus(options.ranks, options.speed, multiprocessing.RawValue(Timeline))
        text = tokens(some_text(0, 2 * config.rollout.max_response_tokens))
        connections = start_engines(config.rollout.engines, Script(text, (wrong, right), gpus.speed, gpus.timeline))

        async def start(index: int, *_: Any) -> EngineHandle:
            return EngineHandle(await Stream.open(connections[index]), Mock())

        def record(job: Job, *given: Any) -> None:
            real_record(job, *given)
            gpus.mark()
            if job.done == steps:
                raise StopIteration

        supervisor.SingleNodeLauncher, WeightSync.run = lambda _: Mock(start=start), lambda *_: gpus.sync()
        learner.run_pass, Trainable.step = gpus.run_pass, lambda *_: 1.0
        train.Trainer, real_record, Job.record = scripted_trainer(gpus), Job.record, record
        gc.freeze()  # as a rank does after its imports
        try:
            train.train(config)
        except StopIteration:
            rows = [json.loads(line) for line in (folder / "run/metrics.jsonl").read_text().splitlines()][warmup:]
    mean = {name: (value - gpus.marks[warmup][name]) / len(rows) for name, value in gpus.marks[-1].items()}
    engine_seconds = mean["seconds"] * config.rollout.engines
    return {
        "step_seconds": mean["seconds"],
        "tokens_per_second": mean["tokens"] / mean["seconds"],
        "engines_busy": (mean["decoding"] + mean["prefilling"]) / engine_seconds,
        "engines_prefilling": mean["prefilling"] / engine_seconds,
        "python_seconds": mean["seconds"] - mean["excused"],
        "python_seconds_in_passes": mean["starved"],
        "main_thread_seconds": mean["main_thread"],
        "other_threads_seconds": mean["cpu"] - mean["main_thread"],
        "peak_gib": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20,
    } | {name: statistics.mean(row[name] for row in rows) for name in RECORDED}


def table(results: dict[str, dict[str, float]]) -> str:
    lines = [
        "| Rollout | Step | Tokens a second | Engines busy | Prefilling | Learner waits for Python | "
        "Rank 0's CPU: main thread, others | Peak memory |",
        "|---|" + "--:|" * 7,
    ]
    row = (
        "| {mode} | {step_seconds:.0f} s | {tokens_per_second:,.0f} | {engines_busy:.1%} | {engines_prefilling:.1%} | "
        "{python_seconds:.1f} s ({share:.1%}) | {main_thread_seconds:.1f} s, {other_threads_seconds:.1f} s | "
        "{peak_gib:.1f} GiB |"
    )
    for mode, one in results.items():
        lines.append(row.format(mode=mode, share=one["python_seconds"] / one["step_seconds"], **one))
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--modes", type=lambda text: text.split(","), default=[*MODES])
    parser.add_argument("--steps", type=int, help="that are measured; default: the mode's")
    parser.add_argument("--ranks", type=int, default=64, help="data-parallel, of one GPU each")
    parser.add_argument("--speed", type=float, default=1.0, help="of the GPUs, over an H100's")
    parser.add_argument("--tokenizer", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--out", type=Path, help="add the numbers to this JSON file")
    parser.add_argument("overrides", nargs="*", metavar="section.key=value")
    options = parser.parse_args()
    if set(options.modes) - MODES.keys() or min(options.steps or 1, options.ranks, options.speed) <= 0:
        parser.error(f"--modes takes {', '.join(MODES)}; --steps, --ranks and --speed must be positive")
    results = {}
    for mode in options.modes:
        with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as child:
            results[mode] = child.submit(simulate, mode, options).result()
        if options.out:
            results = (json.loads(options.out.read_text()) if options.out.exists() else {}) | {mode: results[mode]}
            options.out.write_text(json.dumps(results, indent=2) + "\n")
    print(f"Simulated:\n\n{table(results)}")


if __name__ == "__main__":
    main()
