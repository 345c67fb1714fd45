"""Whole jobs, started as users start them. Each is a part of its own: `jobs:NAME`."""

import json
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import mean

import torch

from gpu.models import FAMILY_TOYS, GPU, random_model
from gpu.report import Report
from gpu.runs import Run
from gpu.shaped_model import shaped_model
from megarl.learner.model import check_precision
from megarl.runtime.memory import GIB
from megarl.types import UserError

ROOT = Path(__file__).resolve().parents[2]
STORIES = ROOT / "examples/stories"
COIN = ("reward.name=gpu.coin:toss", "reward.grade_truncated=true")
ONE_GPU = ("learner.world_size=1", "learner.tensor_model_parallel_size=1", "rollout.engines=1")
FULL_FINE_TUNING = ("learner.lora=null", "optim.lr=2e-5")
TOY_STEP = ("schedule.prompts_per_step=4", "schedule.samples_per_prompt=4", "schedule.minibatch_prompts=2")
TOY_STEP += ("rollout.max_response_tokens=8", "rollout.max_sequences=16", "data.eval_limit=4")
TOY_STEP += ("rollout.vllm.max_num_batched_tokens=64",) * GPU  # and so few CUDA graphs
SMALL_GPU_GIB = 23.5  # an RTX 3090's or 4090's, as CUDA reports it
CPU_INTERVAL = (0.752, 0.898)  # of the word problems' accuracy over three seeds on CPUs (docs/results/learning.md)
SEEDS = (0, 1, 2)


def run(report: Report, name: str) -> None:
    with report.attempt(name):
        JOBS[name](report, name)


def first_run(report: Report, name: str) -> None:
    """The README's first run on a model of its shape, with an evaluation, a checkpoint, a resume and an export."""
    job, arguments = Run(report, name), _first_run_arguments(report)
    job.begin("train", *arguments, "run.steps=2")
    sizes = job.chosen_sizes
    job.command("train", *arguments, f"run.dir={job.folder}", "run.steps=3", "--resume")
    job.report_health(steps=3)
    report.holds(f"{name}: it resumed from its checkpoint", "resuming from" in job.log.read_text())
    report.holds(f"{name}: it was evaluated", len(job.evaluations("eval/avg@1")) == 3)
    _report_export(job)
    report.number(f"{name}: chosen sizes", json.dumps(sizes))


def small_gpu(report: Report, name: str) -> None:
    """The same run, while this process holds all memory but that of the smallest GPU that the README names."""
    if not GPU:
        return report.skipped(name, "needs a GPU")
    job, arguments = Run(report, name), _first_run_arguments(report)
    free_bytes = torch.cuda.mem_get_info()[0]
    held = torch.empty(
        max(free_bytes - int(SMALL_GPU_GIB * GIB), 0) * (not report.toy), dtype=torch.uint8, device="cuda"
    )
    free_bytes, total_bytes = torch.cuda.mem_get_info()
    job.begin("train", *arguments, "run.steps=3", "run.export=false", "data.eval=null")
    del held
    job.report_health(steps=3)
    report.number(f"{name}: chosen sizes", json.dumps(job.chosen_sizes))
    for phase in ("rollout", "update"):
        used = max(job.evaluations(f"memory/gpu_{phase}")) - (total_bytes - free_bytes) / GIB
        report.at_most(f"{name}: memory in the {phase}", used, SMALL_GPU_GIB, "GiB")
    for phase in ("step", "rollout", "update", "weight_sync"):
        report.timing(f"{name}: time/{phase}", job.median(f"time/{phase}"), "s")


def _first_run_arguments(report: Report) -> list[str]:
    model = shaped_model("toy", 6, report.folder) if report.toy else shaped_model("0.5B", 300, report.folder)
    problems = _word_problems(report)
    data = [f"data.train={problems / 'train.jsonl'}", f"data.eval={problems / 'test.jsonl'}"]
    return ["qwen2_5_0_5b_gsm8k", f"model.path={model}", *data, *COIN, *(TOY_STEP if report.toy else ())]


def learning(report: Report, name: str) -> None:
    """GRPO with LoRA on the word problems, for three seeds at once."""
    if report.toy or not report.pretrained:
        return report.skipped(name, "needs --pretrained, and real sizes")
    jobs = [Run(report, f"{name}, seed {seed}") for seed in SEEDS]
    arguments = _word_problem_arguments(report)
    with ThreadPoolExecutor(len(jobs)) as pool:
        list(pool.map(lambda job, seed: job.begin("train", *arguments, f"run.seed={seed}"), jobs, SEEDS))
    accuracies = []
    for job in jobs:
        job.report_health(steps=40)
        before, after = job.evaluations("eval/test/avg@1")
        report.number(f"{job.name}: accuracy", f"{before:.3f} -> {after:.3f}")
        accuracies.append(after)
    report.holds(f"{name}: it learns as on CPUs", mean(accuracies) >= CPU_INTERVAL[0], mean(accuracies))


def variant(report: Report, name: str, overrides: tuple[str, ...]) -> None:
    """A few steps on the word problems with other settings, and an export."""
    job, steps = Run(report, name), 3 if report.toy else 10
    job.begin("train", *_word_problem_arguments(report), f"run.steps={steps}", *overrides)
    job.report_health(steps)
    _report_export(job)


def fp8(report: Report, name: str) -> None:
    try:
        check_precision("fp8")
    except UserError as refusal:
        return report.skipped(name, str(refusal))
    precision = ("model.precision=fp8", "learner.fp8_recipe=blockwise", "rollout.quantization=fp8_per_channel")
    variant(report, name, (*FULL_FINE_TUNING, *precision, "recipe.mismatch=token_tis"))


def own_layers(report: Report, name: str) -> None:
    """With an engine that sleeps, and a learner that offloads."""
    variant(
        report, name, (*FULL_FINE_TUNING, "learner.attention_backend=varlen", "learner.offload=all", *_small_cache())
    )


def carry_over(report: Report, name: str) -> None:
    stale = ("schedule.max_staleness=1", "rollout.weight_update=carry_over", "recipe.mismatch=token_tis")
    variant(report, name, (*FULL_FINE_TUNING, *stale, *_small_cache()))


def _small_cache() -> tuple[str, ...]:
    """Return the overrides with which a sleeping engine doesn't measure the GPU, which other parts are using."""
    return (f"rollout.vllm.kv_cache_memory_bytes={GIB}",) if GPU else ()


def sft(report: Report, name: str) -> None:
    job, steps = Run(report, name), 3 if report.toy else 10
    model = _small_model(report)
    data = (f"data.train={_word_problems(report) / 'train.jsonl'}", "data.eval=null", "schedule.prompts_per_step=16")
    job.begin(
        "sft", str(STORIES / "rl.yaml"), *model, *data, "learner.lora=null", "optim.lr=1e-4", f"run.steps={steps}"
    )
    job.report_health(steps)
    first, *_, last = job.evaluations("optim/loss")
    report.holds(f"{name}: the loss falls", last < first, f"{first:.3g} -> {last:.3g}")
    _report_export(job)


def family(report: Report, name: str) -> None:
    """Three steps of a family's toy, with shared prompts."""
    job, model = Run(report, name), random_model(f"toy, {name}", report.folder)
    step = ("schedule.prompts_per_step=8", "rollout.max_sequences=32", "rollout.max_response_tokens=100")
    settings = ("model.precision=bf16", "run.steps=3", "data.eval=null", "learner.share_prompts=true")
    job.begin(
        "train", "quickstart", f"model.path={model}", *ONE_GPU, *COIN, *settings, *(TOY_STEP if report.toy else step)
    )
    job.report_health(steps=3)
    _report_export(job)


def _word_problem_arguments(report: Report) -> list[str]:
    problems = _word_problems(report)
    data = [f"data.train={problems / 'train.jsonl'}", f"data.eval.test={problems / 'test.jsonl'}"]
    data += [f"data.eval.unseen={problems / 'unseen.jsonl'}"]
    rest = [*COIN, "rollout.stop=[]"] if report.toy or not report.pretrained else []
    return [str(STORIES / "rl.yaml"), *_small_model(report), *data, *rest, *(TOY_STEP if report.toy else ())]


def _small_model(report: Report) -> list[str]:
    """Return the overrides for the pretrained model, or else for a random one, whose tokens are bytes."""
    if report.pretrained and not report.toy:
        return [f"model.path={report.pretrained}", "model.precision=bf16"]
    model = shaped_model("toy", 6, report.folder)
    return [f"model.path={model}", "model.precision=bf16", "data.max_prompt_tokens=400"]


def _word_problems(report: Report) -> Path:
    """Each part writes its own, since parts run side by side."""
    folder = report.folder / "problems" / report.file.stem
    subprocess.run([sys.executable, STORIES / "problems.py", folder], check=True, stdout=subprocess.DEVNULL)
    return folder


def _report_export(job: Run) -> None:
    exported = any((job.folder / "hf").glob("*.safetensors")) and (job.folder / "hf/config.json").is_file()
    job.report.holds(f"{job.name}: it exported its model", exported)


JOBS: dict[str, Callable[[Report, str], None]] = {
    "first_run": first_run,
    "small_gpu": small_gpu,
    "learning": learning,
    "lora": partial(variant, overrides=()),
    "fp8": fp8,
    "own_layers": own_layers,
    "carry_over": carry_over,
    "sft": sft,
    **dict.fromkeys(FAMILY_TOYS.values(), family),
}
