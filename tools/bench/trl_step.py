"""Time GRPO steps of TRL's GRPOTrainer on a CPU, for comparison with megarl in its step benchmark.

    python tools/bench/trl_step.py --setup ENV                     # once: an environment of TRL's own
    ENV/bin/python tools/bench/trl_step.py --model DIR --prompts FILE --steps 10    # one JSON line
    ENV/bin/python tools/bench/trl_step.py --model DIR --prompts FILE --serve       # one for each line `run N` read

megarl's own Python does too, with the folder of `make trl` on PYTHONPATH; --generation vllm needs that.

A step samples --samples completions for each of --prompts-per-step prompts, scores them, and does one optimizer update
over all of them. Its time runs from the end of the previous step, so nothing that a step needs is left out. Standard
output carries JSON only. `--serve` warms up, then answers each line `run N` with the timings of N more steps, and waits
without using a core. `run 0` answers as soon as the warm-up is over. The end of standard input ends the program.
"""

import argparse
import ctypes
import json
import os
import random
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Any, TextIO

TORCH = "torch==2.13.0+cpu"  # the local version keeps pip from choosing a CUDA build
REQUIREMENTS = ["trl==1.21.0", "transformers==5.19.0", "datasets==5.2.0", "accelerate==1.15.0"]
PYTORCH_CPU_INDEX = "https://download.pytorch.org/whl/cpu"
GENERATION = ("transformers.generate", "transformers.generate_batch", "vLLM.generate")  # names in TRL's profiler
BLOCK_SIZE = 32  # of vLLM's prefix cache, for both sides: with its 128, most of a short prefix is computed again
TOOL_TOKENS = 48  # of a tool's message, at most


def set_up(env: Path) -> None:
    """Create a virtual environment with TRL and the CPU build of torch; an existing complete one is kept."""
    python = env / "bin" / "python"
    if python.exists() and subprocess.run([python, "-c", "import trl, torch"], capture_output=True).returncode == 0:
        print(f"{env} is complete already")
        return
    subprocess.run([sys.executable, "-m", "venv", env], check=True)
    pip = [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    if subprocess.run([*pip, "--no-deps", TORCH], stderr=subprocess.DEVNULL).returncode != 0:
        subprocess.run([*pip, "--no-deps", TORCH, "--index-url", PYTORCH_CPU_INDEX], check=True)
    subprocess.run([*pip, TORCH, *REQUIREMENTS], check=True)
    print(f"{env} is ready: {TORCH}, {', '.join(REQUIREMENTS)}")


def boxed(text: str) -> str | None:
    r"""Return the content of the last \boxed{...}, with balanced braces."""
    start = text.rfind(r"\boxed{")
    if start < 0:
        return None
    depth = 1
    for end in range(start + 7, len(text)):
        depth += {"{": 1, "}": -1}.get(text[end], 0)
        if depth == 0:
            return text[start + 7 : end].strip()
    return None


@dataclass
class Step:
    """What one step did and how long its parts took."""

    seconds: float = 0.0
    samples: int = 0
    correct: int = 0
    tokens: int = 0
    computed: int = 0  # tokens that the update passes through the model, prompts and padding included
    updates: int = 0
    phases: dict[str, float] = field(default_factory=dict)  # seconds by the names of TRL's own profiler


def dense(completions: list[str], **_: Any) -> list[float]:
    """Return rewards under which every response has an advantage, even if all of its group are the same text.

    megarl uses it with reward.name=tools.bench.trl_step:dense reward.grade_truncated=true.
    """
    return [random.random() for _ in completions]


def look_up(query: str) -> str:
    """Search the notes.

    Args:
        query: What to search for.
    """
    return f"Note {random.randint(100, 999)} says that the {query} is {random.randint(100, 999)}."


class Clock:
    """Times steps and reports them in blocks; the first block is the warm-up, which isn't reported."""

    def __init__(self, blocks: Iterator[int], samples_per_step: int, report: Callable[[list[Step]], None]) -> None:
        self.blocks, self.samples_per_step, self.report = blocks, samples_per_step, report
        warmup = next(blocks)
        self.remaining = warmup or next(blocks)
        self.steps: list[Step] = []
        self.warm, self.dense = not warmup, False
        self.current = Step()
        self.started = 0.0

    def start(self) -> None:
        self.current = Step()
        self.started = time.perf_counter()

    def end_step(self) -> bool:
        """Close the current step; after a block, report it and wait for the next. Return False if there is none."""
        step = self.current
        ctypes.CDLL(None).malloc_trim(0)  # as megarl does, whose malloc settings this process gets
        step.seconds = time.perf_counter() - self.started
        if (step.samples, step.updates) != (self.samples_per_step, 1):
            raise RuntimeError(f"{step.updates} updates over {step.samples} samples, not one over all of a step's")
        self.steps.append(step)
        self.remaining -= 1
        while self.remaining == 0:
            if self.warm:
                self.report(self.steps)
            self.warm, self.steps = True, []
            block = next(self.blocks, None)
            if block is None:
                return False
            self.remaining = block
        self.start()
        return True

    def score(self, completions: list[str], answer: list[str], **_: Any) -> list[float]:
        """TRL's reward function: exact match of the boxed answer, or `dense`. Also counts samples."""
        if self.dense:
            rewards = dense(completions)
        else:
            rewards = [float(boxed(text) == wanted) for text, wanted in zip(completions, answer, strict=True)]
        self.current.samples += len(rewards)
        self.current.correct += int(sum(rewards))
        return rewards

    def add_phase(self, name: str, seconds: float) -> None:
        self.current.phases[name] = self.current.phases.get(name, 0.0) + seconds


def summary(steps: list[Step], threads: int) -> dict[str, Any]:
    """Return the record to print for one block of steps."""

    def mean(values: list[float]) -> float:
        return round(sum(values) / len(values), 4) if values else 0.0

    def phase(step: Step, name: str) -> float:
        return step.phases.get(name, 0.0)

    seconds = sum(step.seconds for step in steps)
    samples = sum(step.samples for step in steps)
    prepared = [phase(step, "_prepare_inputs") for step in steps]  # generation, reward, advantages, padding
    loss = [phase(step, "compute_loss") for step in steps]
    return {
        "program": "trl",
        "steps": len(steps),
        "step_seconds": [round(step.seconds, 4) for step in steps],
        "samples_per_second": round(samples / seconds, 2) if steps else 0.0,
        "samples_per_step": [step.samples for step in steps],
        "generated_tokens": [step.tokens for step in steps],
        "computed_tokens": [step.computed for step in steps],
        "reward_mean": round(sum(step.correct for step in steps) / samples, 4) if samples else 0.0,
        "phase_seconds": {  # mean per step
            "generation": mean([sum(phase(step, name) for name in GENERATION) for step in steps]),
            "weight_sync": mean([phase(step, "sync_weights") for step in steps]),
            "reward": mean([phase(step, "_calculate_rewards") for step in steps]),
            "loss_forward": mean(loss),
            "backward_and_optimizer": mean(
                [step.seconds - before - forward for step, before, forward in zip(steps, prepared, loss, strict=True)]
            ),
        },
        "peak_rss_mib": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024,
        "threads": threads,
        "versions": {name: metadata.version(name) for name in ("trl", "transformers", "torch", "accelerate")},
    }


def read_prompts(path: Path, at_least: int) -> list[dict[str, str]]:
    rows = [json.loads(line) for line in path.read_text().splitlines() if line.strip()]
    if len(rows) < at_least:
        raise SystemExit(f"{path} has {len(rows)} prompts; a step needs {at_least}")
    return [{"prompt": row["prompt"], "answer": str(row["answer"])} for row in rows]


def train(args: argparse.Namespace, clock: Clock, output_dir: str) -> None:
    """Run TRL's trainer under the clock until it has no more blocks."""
    import torch
    from datasets import Dataset
    from transformers import AutoModelForCausalLM, AutoTokenizer, TrainerCallback
    from trl import GRPOConfig, GRPOTrainer
    from trl.extras.profiling import ProfilingContext
    from trl.trainer import grpo_trainer

    class ClockCallback(TrainerCallback):
        def on_train_begin(self, *_: Any, **__: Any) -> None:
            clock.start()

        def on_optimizer_step(self, *_: Any, **__: Any) -> None:
            clock.current.updates += 1

        def on_step_end(self, _args: Any, _state: Any, control: Any, **_: Any) -> None:
            control.should_training_stop = not clock.end_step()

    class Counting(GRPOTrainer):
        def _compute_loss(self, model: Any, inputs: dict[str, Any]) -> Any:
            clock.current.computed += inputs["prompt_ids"].numel() + inputs["completion_ids"].numel()
            clock.current.tokens += int((inputs["completion_mask"] * inputs.get("tool_mask", 1)).sum())
            return super()._compute_loss(model, inputs)

    # TRL times its phases and sends them to loggers; here the clock is the logger.
    def record(context: ProfilingContext, seconds: float) -> None:
        clock.add_phase(context.name.split(".", 1)[1], seconds)

    ProfilingContext._log_metrics = record
    torch.set_num_threads(args.threads)
    samples_per_step = args.prompts_per_step * args.samples
    if args.generation == "vllm":
        from trl.generation import vllm_generation
        from vllm import _custom_ops

        _custom_ops._supports_onednn = False  # vLLM would repack and drop the weights that TRL's sync writes to
        # TRL passes neither: vLLM would generate in bf16, and compile the model.
        vllm_generation.LLM = partial(
            vllm_generation.LLM,
            dtype=args.dtype,
            block_size=BLOCK_SIZE,
            enforce_eager=True,
            kv_cache_memory_bytes=2**28 * (1 + (args.max_prompt_tokens > 64)),
        )
    tokenizer = AutoTokenizer.from_pretrained(args.model)
    response_tokens = args.turns * args.max_new_tokens + (args.turns - 1) * TOOL_TOKENS
    if args.turns > 1:  # every turn reads as a call, and TRL's own loop answers it
        call = {"type": "function", "function": {"name": "look_up", "arguments": {"query": "sum"}}}
        grpo_trainer.parse_response = lambda *_, **__: {"role": "assistant", "content": "", "tool_calls": [call]}
        tokenizer.response_template = {}
    config = GRPOConfig(
        output_dir=output_dir,
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,  # TRL's default is on: slower, and memory isn't short here
        seed=args.seed,
        max_steps=1_000_000,  # the clock ends the run
        num_generations=args.samples,
        per_device_train_batch_size=args.micro_batch or samples_per_step,
        gradient_accumulation_steps=samples_per_step // (args.micro_batch or samples_per_step),
        max_completion_length=response_tokens,
        generation_kwargs={"max_tokens" if args.generation == "vllm" else "max_new_tokens": args.max_new_tokens},
        max_tool_calling_iterations=args.turns - 1 or None,
        temperature=1.0,
        top_p=1.0,
        top_k=0,
        learning_rate=args.lr,
        lr_scheduler_type="constant",
        beta=0.0,
        use_vllm=args.generation == "vllm",
        vllm_max_model_length=args.max_prompt_tokens + response_tokens,
        vllm_importance_sampling_correction=False,  # as on megarl's side
        use_transformers_continuous_batching=args.generation == "continuous",
        report_to="none",
        logging_strategy="no",
        save_strategy="no",
        disable_tqdm=True,
        dataloader_pin_memory=False,
    )
    Counting(
        model=AutoModelForCausalLM.from_pretrained(args.model, dtype=getattr(torch, args.dtype)),
        processing_class=tokenizer,
        tools=[look_up] if args.turns > 1 else None,
        args=config,
        train_dataset=Dataset.from_list(read_prompts(args.prompts, args.prompts_per_step)),
        reward_funcs=clock.score,
        callbacks=[ClockCallback()],
    ).train()


def requested_blocks(commands: TextIO) -> Iterator[int]:
    """Yield the block lengths from lines `run N`."""
    for line in iter(commands.readline, ""):
        match line.split():
            case ["run", count] if count.isdigit():
                yield int(count)
            case _:
                raise SystemExit(f"expected 'run N', not {line.strip()!r}")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__.split("\n\n")[0], formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    parser.add_argument("--setup", type=Path, metavar="ENV", help="create TRL's environment in this folder, and stop")
    parser.add_argument("--model", type=Path, help="Hugging Face folder of a small causal model with its tokenizer")
    parser.add_argument("--prompts", type=Path, help='JSONL with the fields "prompt" and "answer"')
    parser.add_argument("--steps", type=int, default=10, help="steps to time")
    parser.add_argument("--warmup", type=int, default=2, help="untimed steps before them")
    parser.add_argument("--serve", action="store_true", help="take blocks of steps from standard input: run N")
    parser.add_argument("--prompts-per-step", type=int, default=64)
    parser.add_argument("--samples", type=int, default=8, help="completions per prompt")
    parser.add_argument("--max-new-tokens", type=int, default=24)
    parser.add_argument("--turns", type=int, default=1, help="of --max-new-tokens each, with a tool's answer between")
    parser.add_argument("--max-prompt-tokens", type=int, default=512, help="for vLLM")
    parser.add_argument("--generation", choices=("generate", "continuous", "vllm"), default="generate")
    parser.add_argument("--micro-batch", type=int, help="completions per backward pass; default: all of a step's")
    parser.add_argument("--dtype", choices=("float32", "bfloat16"), default="float32", help="of the model")
    parser.add_argument("--dense", action="store_true", help="a reward under which every response has an advantage")
    parser.add_argument("--lr", type=float, default=2e-4)
    parser.add_argument("--threads", type=int, default=2, help="CPU threads")
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()
    if args.setup is None and (args.model is None or args.prompts is None):
        parser.error("--model and --prompts are needed (or --setup)")
    for path in (args.model, args.prompts) if args.setup is None else ():
        if not path.exists():
            parser.error(f"{path} doesn't exist")
    if args.warmup < 0 or args.steps < 1:
        parser.error("--warmup must be at least 0, and --steps at least 1")
    if args.turns < 1 or args.turns > 1 and not args.dense:
        parser.error("--turns must be at least 1, and more need --dense")
    if args.micro_batch and (args.prompts_per_step * args.samples) % args.micro_batch:
        parser.error("--micro-batch must divide the completions of a step")
    return args


def main() -> None:
    args = parse_arguments()
    if args.setup:
        set_up(args.setup)
        return
    # Set before torch and the Hugging Face libraries are imported.
    os.environ.update(OMP_NUM_THREADS=str(args.threads), HF_HUB_OFFLINE="1", TOKENIZERS_PARALLELISM="false")
    if args.generation == "vllm":  # as for megarl's engines, but with all threads
        os.environ.update(VLLM_CPU_OMP_THREADS_BIND="nobind", TORCH_COMPILE_DISABLE="1")
        os.environ.update(VLLM_NO_USAGE_STATS="1", VLLM_HOST_IP="127.0.0.1", MASTER_ADDR="127.0.0.1")
    answers = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # whatever the libraries print goes to standard error

    def blocks() -> Iterator[int]:
        yield args.warmup
        if args.serve:
            yield from requested_blocks(sys.stdin)
        else:
            yield args.steps

    def report(steps: list[Step]) -> None:
        print(json.dumps(summary(steps, args.threads)), file=answers)

    with tempfile.TemporaryDirectory() as output_dir:
        clock = Clock(blocks(), args.prompts_per_step * args.samples, report)
        clock.dense = args.dense
        train(args, clock, output_dir)


if __name__ == "__main__":
    main()
