"""tools/gpu_check.py on emulated GPUs, so that its first user with real ones meets no bug of the check itself."""

import importlib
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import emulated_gpu
import pytest
from generated.on_gpus import SMALL_GRAPHS

from megarl.algorithms import RECIPES
from megarl.models.family import FAMILIES

pytestmark = [pytest.mark.processes, pytest.mark.full]
TOOLS = Path(__file__).parents[2] / "tools"
PROGRAM = TOOLS / "gpu_check.py"
PARTS = {  # -> a result that it must have
    "doctor": "token losses",
    "nccl": "2 ranks: all-to-all is right",
    "layouts": "EP=2, MoE fp8 blockwise: gradient",
    "resume": "MoE bf16, dp_reshardable: next update",
    "fusions": "MoE bf16, moe_grouped_gemm on against off: gradient",
    "train": "2 ranks: the engine sleeps during updates",
    "engine": "engine against learner, mean, disaggregated: after an update",
    "quickstart": "bf16: the engine sleeps during updates",
    "learner": f"bf16 padded: gradient, median of {len(RECIPES)} recipes",
    "fp8": "fp8 padded: gradient, median of 4 recipes",
    "te": "attention of gpt-oss: unfused calls",
    "kernels": "linear_logprob: log-prob error",
    "packing": "bf16, packed against unpacked: gradient",
    "long": "CP=2, bf16: late tokens",
    "long_engine": "engine: late tokens",
    "families": "nemotron_h: engine against learner",
    "speculation": "speculation: engine against learner",
    "rates": "toy: it reports its KV cache",
    "updates": "toy, FP8 blockwise: losses are finite",
    "engine_options": "EP=2: engine against learner, after an update",
}
TOY = ("train", "engine", "quickstart", "fp8", "te", "kernels", "rates", "long", "long_engine", "families")
TOY += ("speculation", "updates")
JOBS = ("first_run", "small_gpu", "lora", "fp8", "own_layers", "carry_over", "sft", *FAMILIES)
GPUS = {"resume": 4}  # for TP beside DP
TOO_LARGE = {  # for a CPU to compute, at their real shapes
    "mfu": "30B-A3B, 4 layers fp8 blockwise: peak memory",
    "updates": "1.5B, own layers: peak memory",
    "kernels": "linear_logprob: bytes beyond the gradient of the weight",
}


@pytest.fixture(scope="module")
def check(emulated, tmp_path_factory):
    """check(part, ...) -> its results by name. It must have ended by itself, without an exception."""

    def run(part, *arguments, **variables):
        node = emulated_gpu.node(GPUS.get(part, 2), tmp_path_factory.mktemp("node")) | {"EMULATED_CACHE_MIB": "512"}
        command = [sys.executable, PROGRAM, "--only", part, "--minutes", "30", "--out", out, *arguments]
        variables |= os.environ | node | {"HF_HUB_OFFLINE": "1"}
        done = subprocess.run(command, env=variables, capture_output=True, text=True)
        assert "For a bug report" in done.stdout, done.stdout + done.stderr
        outcome = json.loads((out / "gpu_check.json").read_text())["parts"][part]
        tracebacks = [result["traceback"] for result in outcome["results"] if "traceback" in result]
        assert outcome["status"] in ("passed", "failed") and not tracebacks, "\n".join(tracebacks + outcome["logs"])
        return {result["name"]: result for result in outcome["results"]}

    out = tmp_path_factory.mktemp("check")
    yield run
    shutil.rmtree(out)  # 9 GB of models


@pytest.mark.parametrize("part", PARTS)
def test_a_part_holds_its_bars(check, part):
    results = check(part, *["--toy"] * (part in TOY))
    assert results[PARTS[part]]["holds"] and not [one for one in results.values() if one["holds"] is False]


@pytest.mark.parametrize("job", JOBS)
def test_a_job_is_healthy(check, job):
    if job.startswith("qwen4") and emulated_gpu.HAS_CPU_WHEEL:
        pytest.skip("needs vLLM 0.36")
    results = check(f"jobs:{job}", "--toy")
    assert results[f"{job}: it ran to its end"]["holds"] and results[f"{job}: start-up checks"]["holds"]
    assert not [one for one in results.values() if one["holds"] is False]


@pytest.mark.fresh  # a fork server would give TRL the emulation of a learner
def test_the_benchmark_adds_to_the_checks_record_from_which_the_manual_is_written(emulated, tmp_path, monkeypatch):
    if not (trl := Path(sys.prefix, "trl")).exists():
        pytest.skip("needs TRL: make trl")
    (tmp_path / "node").mkdir()
    variables, record = os.environ | emulated_gpu.node(1, tmp_path / "node"), tmp_path / "gpu_check.json"
    small = f"rollout.max_sequences=16 {SMALL_GRAPHS} learner.gradient_check=false".split()
    for command in (
        [PROGRAM, "--toy", "--only", "jobs:sft", "--out", tmp_path],
        [TOOLS / "bench/step.py", "--trl-env", trl, "--workloads", "toy", "--repeats", "1", "--out", record, *small],
    ):
        done = subprocess.run([sys.executable, *command], env=variables, capture_output=True, text=True)
        assert not done.returncode or "the work was not equal" in done.stderr, done.stdout + done.stderr  # by chance
    document = json.loads(record.read_text())
    step = document["steps"]["toy"]
    assert not step["failed"] and len(step["trainers"]) == 3
    assert step["planned"] == {}  # the planner has no data sheet of the emulated GPU
    assert all(min(side["phase_seconds"].values()) > 0 < side["start_seconds"] for side in step["trainers"].values())

    monkeypatch.syspath_prepend(TOOLS)
    manual = importlib.import_module("gpu_manual")
    results = manual.with_results((TOOLS.parent / "docs/results/gpu.md").read_text(), document)
    assert "| toy | TRL, defaults |" in results and "| `sft` |" in results and "## Step time, calculated" in results
    assert manual.with_results(results, document) == results
    status = manual.with_status((TOOLS.parent / "docs/status.md").read_text(), document)
    proven = re.findall(r"^\| (\w+).* \| (?!no|GPU)([^|]+) \|$", status.partition("## ")[0], re.MULTILINE)
    assert proven == [("SFT", "SFT")]


@pytest.mark.parametrize("part", TOO_LARGE)
def test_a_part_runs_at_its_real_shapes_within_its_memory(check, part):
    """Without values, errors mean nothing."""
    results = check(part, EMULATED_SHAPES_ONLY="1")
    assert results[TOO_LARGE[part]]["value"] > 0
    assert all(one["value"] < 70 for name, one in results.items() if "peak memory" in name)
    assert not [name for name, one in results.items() if str(one.get("value")).startswith("not measured")]
