"""The step benchmark on one GPU: megarl with its defaults, beside TRL with its defaults and with its fastest setting.

Every step has one update, and a reward under which every response has an advantage. megarl runs first, alone. TRL's
settings then start together, and take their steps one setting at a time.
"""

import json
import os
import random
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from statistics import mean, median
from typing import Any

import torch
import yaml
from gpu.shaped_model import shaped_model

from megarl.config import Config, load_config
from megarl.config.attention import has_fused_layers
from megarl.planner.gpus import gpu_named
from megarl.planner.kv_cache import held_per_sequence
from megarl.planner.ledger import ledger
from megarl.planner.parameters import planned_architecture
from megarl.planner.search import planned_budget, with_planned_sizes
from megarl.planner.step_time import Lengths, step_seconds
from megarl.run.metrics_file import read_metrics
from megarl.runtime.processes import kill_tree
from megarl.types import UserError

BENCH = Path(__file__).resolve().parent
SAMPLES = 8
LR = 1e-8  # the policy stays where it is, so all trainers keep sampling from one distribution
WARM_UP_STEPS = 1
PHASES = ("generation", "update", "weight_sync")
MOST_APART = 0.1  # of two trainers' sampled tokens per step
MEGARL, TRL_DEFAULTS = "megarl", "TRL, defaults"
Result = dict[str, Any]


@dataclass(frozen=True)
class GpuWorkload:
    shape: str  # of gpu/shaped_model.py
    prompts: int  # per step
    prompt_tokens: int  # prompts have from three quarters of this to all of it
    mean_response: int  # without the limit; lengths are geometric
    response_tokens: int  # the limit
    micro_batches: tuple[int, ...]  # responses in a backward pass that TRL tries


GPU_WORKLOADS = {
    "0.5B": GpuWorkload("0.5B", 64, 128, 300, 1024, (16, 32)),
    "1.5B": GpuWorkload("1.5B", 32, 128, 500, 2048, (4, 8)),
    "0.5B_long_prompts": GpuWorkload("0.5B", 32, 2048, 300, 1024, (8, 16)),
    "toy": GpuWorkload("toy", 2, 16, 6, 8, (8,)),
}


class DoesNotRun(UserError):
    """A trainer has ended; the message is its last error."""


class Trainer:
    """A trainer's process, with its output in a log."""

    def __init__(self, command: list[str], variables: dict[str, str], log: Path, reports: bool = False) -> None:
        self.started, self._log = time.time(), log
        with log.open("w") as output:
            streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE if reports else output, "stderr": output}
            self.process = subprocess.Popen(command, env=os.environ | variables, text=True, bufsize=1, **streams)

    def report(self) -> Result:
        """Wait for the next line of gpu_trl.py. Raises DoesNotRun."""
        if line := self.process.stdout.readline():
            return json.loads(line)
        raise self.failure()

    def failure(self) -> DoesNotRun:
        lines = self._log.read_text().strip().splitlines() or ["it ended without a word"]
        errors = [line for line in lines if "error" in line.lower()] or lines
        return DoesNotRun(errors[-1].strip()[:200])

    def close(self) -> None:
        kill_tree(self.process, 10)


def compare(work: GpuWorkload, folder: Path, trl_env: Path, steps: int, overrides: list[str], gpu: str) -> Result:
    """Run the trainers of a workload in `folder`, and return what each has measured."""
    model = shaped_model(work.shape, work.mean_response, folder.parent)
    config_file = _write_inputs(work, model, folder)
    config = load_config(config_file, overrides)
    sides, failures = {MEGARL: _run_megarl(config_file, overrides, steps)}, {}
    with ExitStack() as running:
        settings = dict(_trl(work, config, trl_env, size) for size in (None, *work.micro_batches))
        for trainer in settings.values():
            running.enter_context(closing(trainer))
        ready = {name: _attempt(trainer.report, name, failures) for name, trainer in settings.items()}
        for name, trainer in settings.items():
            if ready[name] and (side := _attempt(partial(_run_trl, trainer, ready[name], steps), name, failures)):
                sides[name] = side
            trainer.close()
    planned = _planned(config, sides[MEGARL], work, gpu)
    return {"workload": asdict(work), "trainers": sides, "failed": failures, "planned": planned}


def _attempt(work: Callable[[], Result], name: str, failures: dict[str, str]) -> Result | None:
    """A setting of TRL may not fit the GPU."""
    try:
        return work()
    except DoesNotRun as error:
        failures[name] = str(error)
        return None


def _write_inputs(work: GpuWorkload, model: Path, folder: Path) -> Path:
    """Write the prompts, whose every character is a token, and return megarl's config for them."""
    folder.mkdir(parents=True)
    draw = random.Random(0)
    with (folder / "prompts.jsonl").open("w") as file:
        for _ in range(32 * work.prompts):
            length = draw.randint(3 * work.prompt_tokens // 4, work.prompt_tokens)
            print(json.dumps({"question": "".join(draw.choices("abcdefghij", k=length)), "answer": "1"}), file=file)
    config = {
        "run": {"dir": str(folder / "run"), "steps": 1_000_000},
        "model": {"path": str(model)},
        "data": {
            "train": str(folder / "prompts.jsonl"),
            "chat_template": False,
            "max_prompt_tokens": work.prompt_tokens,
        },
        "reward": {"name": "trl_step:dense", "grade_truncated": True},
        "schedule": {"prompts_per_step": work.prompts, "samples_per_prompt": SAMPLES},
        "optim": {"lr": LR},
        "learner": {"world_size": 1},
        "rollout": {"max_response_tokens": work.response_tokens},
    }
    (folder / "megarl.yaml").write_text(yaml.safe_dump(config))
    return folder / "megarl.yaml"


def _run_megarl(config: Path, overrides: list[str], steps: int) -> Result:
    run, command = config.with_name("run"), [sys.executable, "-m", "megarl", "train", str(config), *overrides]
    with closing(Trainer(command, _python_path(BENCH), config.with_name("megarl.log"))) as trainer:
        (first, *_) = _await_rows(trainer, run, 1)
        start_seconds = time.time() - trainer.started - first["time/step"]
        rows = _await_rows(trainer, run, WARM_UP_STEPS + steps)[WARM_UP_STEPS:][:steps]
    timed = [
        {
            "seconds": row["time/step"],
            "generation": row["time/rollout"],
            "update": row["time/scatter"] + row["time/annotate"] + row["time/update"],
            "weight_sync": row["time/weight_sync"],
            "tokens": row["tokens/generated"],
            "computed": row["tokens/pass"],
            "gib": max(gib for name, gib in row.items() if name.startswith("memory/gpu_")),
        }
        for row in rows
    ]
    return _summary(timed, start_seconds) | {"sizes": json.loads((run / "logs/sizes.json").read_text())["chosen"]}


def _await_rows(trainer: Trainer, run: Path, count: int) -> list[Result]:
    while len(rows := read_metrics(run)) < count:
        if trainer.process.poll() is not None:
            raise trainer.failure()
        time.sleep(0.1)
    return rows


def _trl(work: GpuWorkload, config: Config, env: Path, micro_batch: int | None) -> tuple[str, Trainer]:
    """Start a setting, and return it with its name. Its engine gets a cache for all responses at full length."""
    sequence_bytes = held_per_sequence(config, planned_architecture(config.model.path), config.max_sequence_tokens)
    folder = Path(config.run.dir).with_name(f"trl_{micro_batch or 'defaults'}")
    flags = {"model": config.model.path, "prompts": config.data.train, "out": folder, "lr": LR, "samples": SAMPLES}
    flags |= {"prompts-per-step": work.prompts, "prompt-tokens": work.prompt_tokens}
    flags |= {"response-tokens": work.response_tokens}
    flags |= {"cache-bytes": max(int(work.prompts * SAMPLES * sequence_bytes), 2**24)}
    arguments = [f"--{flag}={value}" for flag, value in flags.items()]
    python, variables = env / "bin/python", {}
    if not python.exists():  # a folder of packages, beside those of this environment
        python, variables = Path(sys.executable), _python_path(env)
    name = TRL_DEFAULTS
    if micro_batch:
        has_liger = any(env.glob("liger_kernel")) or any(env.glob("lib/*/site-packages/liger_kernel"))
        arguments += [f"--micro-batch={micro_batch}", *(["--liger"] if has_liger else [])]
        name = f"TRL, micro-batch {micro_batch}" + (", Liger" if has_liger else "")
    variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(_free_port()), "VLLM_HOST_IP": "127.0.0.1"}
    variables |= {"VLLM_NO_USAGE_STATS": "1", "HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
    variables["VLLM_USE_FLASHINFER_SAMPLER"] = "0"  # it gives no processed log-probs, so TRL would only load it
    command = [str(python), "-P", str(BENCH / "gpu_trl.py"), *arguments]
    return name, Trainer(command, variables, folder.with_suffix(".log"), reports=True)


def _python_path(*folders: Path) -> dict[str, str]:
    return {"PYTHONPATH": os.pathsep.join([*map(str, folders), *filter(None, [os.environ.get("PYTHONPATH")])])}


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def _run_trl(trainer: Trainer, ready: Result, steps: int) -> Result:
    print(file=trainer.process.stdin)
    timed = [trainer.report() for _ in range(WARM_UP_STEPS + steps)][WARM_UP_STEPS:]
    for step in timed:
        if step["updates"] != 1:
            raise UserError(f"TRL has made {step['updates']} updates in a step, not one")
        phases = step["phases"]
        step["generation"], step["weight_sync"] = phases["vLLM.generate"], phases["sync_weights"]
        step["update"] = step["seconds"] - phases["_prepare_inputs"]
    return _summary(timed, ready["ready"] - trainer.started) | {"trl": ready["trl"]}


def _summary(timed: list[Result], start_seconds: float) -> Result:
    return {
        "step_seconds": [round(step["seconds"], 3) for step in timed],
        "phase_seconds": {phase: round(median(step[phase] for step in timed), 3) for phase in PHASES},
        "tokens": mean(step["tokens"] for step in timed),
        "computed": mean(step["computed"] for step in timed),
        "start_seconds": round(start_seconds, 1),
        "peak_gib": round(max(step["gib"] for step in timed), 1),
    }


def _planned(config: Config, measured: Result, work: GpuWorkload, gpu_name: str) -> Result:
    """Return the planner's seconds of a step and GiB of the GPU, if it knows this GPU."""
    gpu = gpu_named(gpu_name)
    if gpu is None:
        return {}
    arch = planned_architecture(config.model.path)
    gpu = replace(gpu, own_layers=not has_fused_layers(arch, config.learner, torch.bfloat16))
    config = with_planned_sizes(config, arch, gpu)
    of = planned_budget(config, arch, gpu)
    lengths = Lengths(7 / 8 * work.prompt_tokens, measured["tokens"] / (work.prompts * SAMPLES))
    return {"seconds": step_seconds(config, arch, of, 1, gpu, lengths), "gib": max(ledger(config, of).values())}


def unequal(result: Result) -> list[str]:
    """Return a line for each trainer whose sampled tokens differ from megarl's by more than chance."""
    ours = result["trainers"][MEGARL]["tokens"]
    return [
        f"megarl sampled {ours:.0f} tokens per step, and {name} {side['tokens']:.0f}"
        for name, side in result["trainers"].items()
        if abs(side["tokens"] / ours - 1) > MOST_APART
    ]
