"""Check the quick start on one device, in float32 and bfloat16: it runs, engine and learner agree, and it learns.

Engine and learner take turns with the device; in bfloat16 the learner lends the engine all of its memory.
"""

import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Any

from gpu.models import CACHE_BYTES, GPU
from gpu.report import Report
from megarl.learner.checks.mismatch_limits import LIMITS
from megarl.run.metrics_file import read_metrics

CONFIG = Path(__file__).resolve().parents[2] / "configs/quickstart.yaml"
STEPS, FEW_STEPS, NEEDED = 30, 4, 100
ONE_DEVICE = ("learner.world_size=1", "learner.tensor_model_parallel_size=1", "rollout.enforce_eager=true")
SMALL_CACHE = (f"rollout.vllm.kv_cache_memory_bytes={CACHE_BYTES}",) * GPU  # other parts may be using the GPU
TOY = (
    "run.steps=2",
    "data.eval=null",
    "run.export=false",
    "schedule.prompts_per_step=8",
    "schedule.samples_per_prompt=4",
    "rollout.max_sequences=16",  # and so few CUDA graphs
    "rollout.vllm.max_num_batched_tokens=64",
)


def run(report: Report) -> None:
    for precision in ("bf16",) if report.toy else ("bf16", "fp32"):
        if precision == "fp32" and report.seconds_left < NEEDED:
            report.skipped(precision, f"needs {NEEDED} s")
        else:
            check_run(report, precision, precision, (*ONE_DEVICE, *SMALL_CACHE))


def check_run(report: Report, what: str, precision: str, layout: tuple[str, ...]) -> None:
    """Train the quick start with the overrides `layout`, and report what its metrics show."""
    with report.attempt(what):
        ended, rows = _train(report, what, precision, layout)
        ended = ended and rows[-1]["step"] == (2 if report.toy else STEPS)
        report.holds(f"{what}: it ran to its end", ended, f"step {rows[-1]['step']}")
        steps = [row for row in rows if "time/step" in row]
        mismatch = max(row["mismatch/mean"] for row in steps if "mismatch/mean" in row)
        report.at_most(f"{what}: engine against learner", mismatch, LIMITS[precision], "nats")
        late = steps[3:] or steps
        for name in (key for key in late[-1] if key.startswith("time/")):
            report.timing(f"{what}: {name}", median(row[name] for row in late if name in row), "s")
        _memory(report, what, precision, late)
        if ended and not report.toy:
            before, after = (next(row[key] for key in row if key.startswith("eval/avg")) for row in (rows[0], rows[-1]))
            report.holds(f"{what}: it learns", after > before + 0.05, f"{before:.3f} -> {after:.3f}")


def check_agreement(report: Report, what: str, settings: tuple[str, ...]) -> None:
    """Train a few steps in bf16 with these overrides, and report whether engines and learner agree."""
    with report.attempt(what):
        ended, rows = _train(report, what, "bf16", settings, FEW_STEPS)
        report.holds(f"{what}: it ran to its end", ended)
        mismatch = max(row.get(name, 0) for row in rows for name in ("mismatch/mean", "mismatch/probe"))
        report.at_most(f"{what}: engine against learner", mismatch, LIMITS["bf16"], "nats")


def _memory(report: Report, what: str, precision: str, rows: list[dict[str, Any]]) -> None:
    """Report device memory by phase, and whether engine and learner free memory for each other."""
    for name in (key for key in rows[-1] if key.startswith("memory/gpu_")):
        report.number(f"{what}: {name}", median(row[name] for row in rows if name in row), "GiB")
    lent = rows[-1]["memory/lent"]
    report.holds(f"{what}: the learner lends its memory", (lent > 0) == (precision == "bf16"), f"{lent:.3f} GiB")
    if "memory/gpu_rollout" in rows[-1] and precision == "bf16" and not report.is_crowded:
        generating, updating = (rows[-1][f"memory/gpu_{phase}"] for phase in ("rollout", "update"))
        report.holds(f"{what}: the engine sleeps during updates", updating < generating / 2)


def _train(
    report: Report, what: str, precision: str, layout: tuple[str, ...], steps: int = STEPS
) -> tuple[bool, list[dict[str, Any]]]:
    """Train; return whether the run succeeded in the time that is left, and the metrics that it wrote."""
    folder = report.folder / f"quickstart_{what.replace(' ', '_')}"
    shutil.rmtree(folder, ignore_errors=True)
    size = TOY if report.toy else (f"run.steps={steps}",)
    command = [sys.executable, "-m", "megarl.cli", "train", str(CONFIG), *layout, *size]
    lends = "all" if precision == "bf16" else "none"
    command += [f"run.dir={folder}", f"model.precision={precision}", f"learner.offload={lends}"]
    ended = False
    with suppress(subprocess.TimeoutExpired):
        done = subprocess.run(command, stdin=subprocess.DEVNULL, timeout=report.seconds_left - 5)
        ended = done.returncode == 0
    return ended, read_metrics(folder)
