"""Compare whole GRPO steps of megarl and of TRL's GRPOTrainer on equal work, interleaved on this machine: `make bench`.

    python tools/bench/step.py --trl-env FOLDER [--workloads quickstart,135m] [--out FILE] [key=value ...]

Both train the same model on the same prompts on two cores, under a random reward that gives every sample a
gradient. TRL first runs a pilot of each of its settings, and the fastest competes. All stay loaded; while one runs a
block of steps, the others wait. megarl is the real `megarl train`, read through its metrics.jsonl; TRL is trl_step.py.
With short prompts, a third run shows what megarl saves under the task's own reward, by skipping zero advantages.

On a GPU, the workloads are those of gpu_step.py, and the results go to the record of tools/gpu_check.py:

    python tools/bench/step.py --trl-env FOLDER --workloads 0.5B,1.5B,0.5B_long_prompts [--out RECORD]
"""

import argparse
import json
import os
import platform
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from contextlib import ExitStack, closing
from dataclasses import asdict, astuple, replace
from itertools import product
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1]))

import gpu_step
from blocks import ROOT, Megarl, Peak, Row, checked_out, median
from gpu import record
from gpu.tables import step_table
from roofline import Machine, has_bf16
from trl_step import BLOCK_SIZE
from workloads import WORKLOADS, Workload, response_tokens, with_tool_template, write_prompts

from megarl.config import load_config
from megarl.models.family import architecture, read_hf_config
from megarl.models.storage.find_model import model_folder
from megarl.planner.parameters import parameters
from megarl.runtime.cgroups import cores
from megarl.runtime.libraries.versions import package_versions
from megarl.runtime.memory import LARGE_PAGES
from megarl.runtime.processes import kill_tree
from megarl.types import UserError

CORES, SAMPLES = 2, 8
LR = 1e-8  # the policy stays where it is, so both sides keep sampling from the same distribution
MOST_APART = 0.1  # of the two sides' tokens per step
PHASES = ("generation", "update", "weight_sync")
DENSE = ["reward.name=tools.bench.trl_step:dense", "reward.grade_truncated=true"]
EPISODES = ["environment.name=tools.bench.forced_turns:play", "data.chat_template=true"]
COUNTS = ("tokens", "computed")  # per step: sampled, and passed through the model by the update
PRECISIONS = {"fp32": "float32", "bf16": "bfloat16"}
PROGRAMS = {
    "trl": "TRL ({setting})",
    "megarl": "megarl",
    "earlier": "megarl at {revision}",
    "megarl_skipping": "megarl, skipping zero advantages",
}
Result = dict[str, Any]


class DoesNotRun(RuntimeError):
    """TRL has ended; the message is the last line of its output."""


class Trl:
    """A process of trl_step.py --serve, idle between blocks."""

    def __init__(self, env: Path, arguments: list[str], log: Path) -> None:
        python, variables = env / "bin/python", {"GLIBC_TUNABLES": LARGE_PAGES, **os.environ}  # as megarl's processes
        if not python.exists():  # a folder of packages, beside those of this environment
            python, variables["PYTHONPATH"] = Path(sys.executable), str(env)
        command = [str(python), "-P", str(ROOT / "tools/bench/trl_step.py"), "--serve", *arguments]
        self._log = log
        with log.open("w") as errors:
            pipe = subprocess.PIPE
            self.process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=errors, env=variables, bufsize=0)
        self.peak = Peak(self.process)

    def block(self, steps: int) -> Result:
        """Run `steps` steps, after the warm-up if that is still due."""
        assert self.process.stdin and self.process.stdout
        self.peak.active.set()
        self.process.stdin.write(f"run {steps}\n".encode())
        line = self.process.stdout.readline()
        self.peak.active.clear()
        if not line:
            lines = self._log.read_text().strip().splitlines() or ["it ended without a word"]
            raise DoesNotRun(next((one for one in reversed(lines) if "Error" in one), lines[-1]).strip()[:200])
        return json.loads(line)

    def close(self) -> None:
        kill_tree(self.process, 10)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--trl-env", type=Path, required=True, help="the folder of `make trl`, or of trl_step.py --setup"
    )
    parser.add_argument(
        "--workloads",
        type=lambda text: text.split(","),
        default=["quickstart"],
        help=f"{','.join(WORKLOADS)}; on a GPU {','.join(gpu_step.GPU_WORKLOADS)}",
    )
    parser.add_argument(
        "--micro-batches",
        type=lambda text: tuple(map(int, text.split(","))),
        help="on a GPU: the sizes that TRL tries; default: the workload's",
    )
    parser.add_argument("--repeats", type=int, default=5, help="interleaved blocks of each; on a GPU, steps")
    parser.add_argument(
        "--precisions", type=lambda text: text.split(","), default=["fp32"], help="fp32,bf16; auto: what the CPU has"
    )
    parser.add_argument("--block", type=int, help="steps per block; default: the workload's")
    parser.add_argument(
        "--generation", choices=Workload.generations, help="TRL's way to generate; default: the fastest in a pilot"
    )
    parser.add_argument("--earlier", metavar="REVISION", help="the third run is megarl at this git revision instead")
    parser.add_argument("--out", type=Path, help="write the numbers as JSON")
    parser.add_argument("--keep", action="store_true", help="on a GPU: keep the temporary folder, with the logs")
    parser.add_argument("--add", action="store_true", help="keep the other workloads that --out has")
    parser.add_argument("overrides", nargs="*", metavar="section.key=value", help="for megarl")
    options = parser.parse_args()
    if not options.trl_env.is_dir():
        parser.error(f"--trl-env={options.trl_env} is not a folder; `make trl` installs TRL")
    if options.repeats < 1 or (options.block is not None and options.block < 1):
        parser.error("--repeats and --block must be at least 1")
    if set(options.workloads) <= gpu_step.GPU_WORKLOADS.keys():
        return compare_on_a_gpu(options)
    if unknown := [name for name in options.workloads if name not in WORKLOADS]:
        parser.error(f"--workloads: {unknown[0]} is not one of {', '.join(WORKLOADS)}")
    precisions = [*PRECISIONS][: 1 + has_bf16()] if options.precisions == ["auto"] else options.precisions
    if set(precisions) - PRECISIONS.keys():
        parser.error("--precisions takes fp32, bf16 or auto")
    if cores() < CORES:
        parser.error(f"this machine has {cores()} core; the benchmark needs {CORES}")
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:CORES])  # for all children too
    if options.out:
        options.out.parent.mkdir(parents=True, exist_ok=True)
    load = os.getloadavg()[0]
    about = {"processor": processor(), "load_before": load}
    document: Result = {"machine": about, "workloads": {}}
    if options.add and options.out and options.out.exists():
        document["workloads"] = json.loads(options.out.read_text())["workloads"]
    for precision, name in product(precisions, options.workloads):
        work = replace(WORKLOADS[name], generations=(options.generation,)) if options.generation else WORKLOADS[name]
        with tempfile.TemporaryDirectory() as folder:
            result = compare(work, Path(folder), options, precision)
        document["workloads"][name + ", bf16" * (precision == "bf16")] = result
        if options.out:
            options.out.write_text(json.dumps(document, indent=2) + "\n")
    print(table(document))
    if faults := [f"{name}: {fault}" for name, one in document["workloads"].items() for fault in one["unequal"]]:
        sys.exit("the work was not equal, so these figures don't count:\n" + "\n".join(faults))


def compare_on_a_gpu(options: argparse.Namespace) -> None:
    gpus = record.visible_gpus()
    if not gpus:
        raise UserError(f"--workloads {options.workloads[0]} needs a GPU; on CPUs use {', '.join(WORKLOADS)}")
    file = options.out or record.DEFAULT_FOLDER / record.NAME
    results = record.Record(file, record.machine(gpus), toy=options.workloads == ["toy"])
    faults = []
    with tempfile.TemporaryDirectory(delete=not options.keep) as scratch:
        for name in options.workloads:
            work = gpu_step.GPU_WORKLOADS[name]
            work = replace(work, micro_batches=options.micro_batches or work.micro_batches)
            folder, trl_env = Path(scratch, name), options.trl_env.resolve()
            result = gpu_step.compare(work, folder, trl_env, options.repeats, options.overrides, gpus[0].name)
            results.add("steps", name, result)
            faults += [f"{name}: {fault}" for fault in gpu_step.unequal(result)]
    print(step_table(results.read()))
    if faults:
        sys.exit("the work was not equal, so these figures don't count:\n" + "\n".join(faults))


def compare(work: Workload, folder: Path, options: argparse.Namespace, precision: str = "fp32") -> Result:
    model, prompts, steps = Path(model_folder(work.model)), folder / "prompts.jsonl", options.block or work.block
    model = with_tool_template(model, folder / "model") if work.turns > 1 else model
    write_prompts(work, prompts)
    overrides = [*megarl_settings(work, model, prompts), f"model.precision={precision}", *options.overrides]
    if (updates := load_config("quickstart", overrides).updates_per_step) != 1:
        raise UserError(f"these overrides make {updates} updates per step, but TRL makes one; remove them")
    dense = DENSE if work.turns == 1 else []  # an episode scores itself
    runs = {"megarl": dense} | ({"megarl_skipping": []} if work.turns == 1 and not work.notes else {})
    roots = {}
    if earlier := getattr(options, "earlier", None):
        runs, roots = {"megarl": dense, "earlier": dense}, {"earlier": checked_out(earlier, folder / "revision")}
    blocks, rates = defaultdict(list), []
    with ExitStack() as running:
        theirs, setting, pilot = fastest_trl(work, model, prompts, options.trl_env.resolve(), steps, precision)
        running.callback(theirs.close)
        theirs.peak.mib = 0.0  # like megarl's, without loading and warm-up
        ours = {}
        for name, more in runs.items():
            run = Megarl(folder / name, "quickstart", [*overrides, *more], work.warmup, roots.get(name, ROOT))
            ours[name] = running.enter_context(closing(run))
        for repeat in range(options.repeats):
            rates.append(Machine.measure(CORES, PRECISIONS[precision]))  # a virtual machine's speed drifts
            for name, side in {"trl": theirs, **ours}.items():
                blocks[name].append(side.block(steps))
            print(f"repeat {repeat + 1}/{options.repeats} done", file=sys.stderr)
        for name, run in ours.items():
            run.write_samples(blocks[name][-1][-1])
    result = {
        "workload": asdict(work) | {"model": Path(work.model).name},
        "versions": {"python": platform.python_version(), **package_versions()},
        "trl": summarise_theirs(blocks["trl"], theirs.peak.mib) | {"setting": setting, "pilot": pilot},
        **{name: summarise_ours(blocks[name], ours[name].peak.mib, folder / name, work.processes) for name in ours},
    }
    if earlier:
        result["earlier"]["revision"] = earlier
    own, machine = result["megarl"], Machine(*map(statistics.median, zip(*map(astuple, rates), strict=True)))
    weight_bytes = (4 if precision == "fp32" else 2) * int(parameters(architecture(read_hf_config(model))).all)
    return result | {
        "machine": asdict(machine),
        "rooflines": machine.rooflines(own["update_flop"], weight_bytes, own["tokens"] / own["samples"]),
        "step_ratio": [s / o for s, o in zip(result["trl"]["blocks"], own["blocks"], strict=True)],
        "unequal": unequal(own, result["trl"], work.prompts * SAMPLES),
    }


def megarl_settings(work: Workload, model: Path, prompts: Path) -> list[str]:
    return [
        *(f"model.path={model}", "recipe=grpo", f"optim.lr={LR}", "run.export=false"),
        *(f"data.train={prompts}", "data.eval=null", "data.prompt_key=prompt", "data.answer_key=answer"),
        f"data.max_prompt_tokens={work.prompt_tokens}",
        f"rollout.vllm.block_size={BLOCK_SIZE}",
        *(EPISODES if work.turns > 1 else ["data.chat_template=false"]),
        *(f"schedule.prompts_per_step={work.prompts}", f"schedule.samples_per_prompt={SAMPLES}"),
        *(f"learner.world_size={work.processes}", "learner.tensor_model_parallel_size=1"),
        *(f"{section}.cpu_threads={CORES // work.processes}" for section in ("learner", "rollout")),
        *(f"learner.micro_batch_tokens={work.micro_batch_tokens}", f"rollout.engines={work.processes}"),
        *(f"rollout.max_response_tokens={response_tokens(work)}", f"rollout.max_sequences={work.prompts * SAMPLES}"),
    ]


def fastest_trl(
    work: Workload, model: Path, prompts: Path, env: Path, steps: int, precision: str = "fp32"
) -> tuple[Trl, str, Result]:
    """Try each way to generate, then each micro-batch size with the best. Return the fastest, still loaded, its name,
    and each setting's seconds per step or its error."""
    common = {"model": model, "prompts": prompts, "prompts-per-step": work.prompts, "samples": SAMPLES, "lr": LR}
    common |= {"max-new-tokens": work.tokens, "max-prompt-tokens": work.prompt_tokens, "threads": CORES}
    common |= {"turns": work.turns, "dtype": PRECISIONS[precision]}
    pilot: Result = {}
    best: list[tuple[float, Trl, str, str]] = []

    def attempt(generation: str, micro_batch: int) -> None:
        name = f"{generation}, micro-batch {micro_batch}"
        flags = common | {"generation": generation, "micro-batch": micro_batch, "warmup": work.warmup - 1}
        trl = Trl(env, ["--dense", *(f"--{flag}={value}" for flag, value in flags.items())], prompts.with_name("log"))
        try:
            pilot[name] = statistics.median(trl.block(-(-steps // 2))["step_seconds"])
            best.append((pilot[name], trl, name, generation))
            best.sort(key=lambda one: one[0])
        except DoesNotRun as error:
            pilot[name] = str(error)
            trl.close()
        print(f"TRL, {name}: {pilot[name]}", file=sys.stderr)
        while len(best) > 1:
            best.pop()[1].close()

    for generation in work.generations:
        attempt(generation, work.micro_batches[0])
    if not best:
        raise UserError(f"TRL doesn't run from {env}: {next(iter(pilot.values()))}")
    for size in work.micro_batches[1:]:
        attempt(best[0][3], size)
    return best[0][1], best[0][2], pilot


def summarise_ours(blocks: list[list[Row]], peak: float, run: Path, ranks: int) -> Result:
    rows = [row for block in blocks for row in block]
    phases = {"generation": "time/rollout", "update": "time/update", "weight_sync": "time/weight_sync"}
    flop = [row.get("speed/tflops", 0) * 1e12 * row["time/update"] * ranks for row in rows]
    return {
        "step_seconds": median(rows, "time/step"),
        "blocks": [median(block, "time/step") for block in blocks],
        "phase_seconds": {phase: median(rows, key) for phase, key in phases.items()},
        "samples": statistics.mean(row["samples/generated"] for row in rows),
        "trained": statistics.mean(min(row["samples/kept"], with_advantage(run, int(row["step"]))) for row in rows),
        "tokens": statistics.mean(row["tokens/generated"] for row in rows),
        "computed": statistics.mean(row["tokens/pass"] for row in rows),
        "update_flop": statistics.mean(flop),
        "peak_mib": peak,
    }


def with_advantage(run: Path, step: int) -> int:
    """Count a step's samples whose reward is not the mean of their group."""
    groups = defaultdict(list)
    for line in (run / f"samples/step_{step:06d}.jsonl").read_text().splitlines():
        sample = json.loads(line)
        if sample["reward"] is not None:
            groups[sample["prompt_id"]].append(sample["reward"])
    return sum(reward != statistics.mean(rewards) for rewards in groups.values() for reward in rewards)


def summarise_theirs(blocks: list[Result], peak: float) -> Result:
    def every(key: str) -> list[float]:
        return [value for block in blocks for value in block[key]]

    phases = {k: statistics.median(block["phase_seconds"][k] for block in blocks) for k in blocks[0]["phase_seconds"]}
    phases["update"] = phases["loss_forward"] + phases["backward_and_optimizer"]
    return {
        "step_seconds": statistics.median(every("step_seconds")),
        "blocks": [statistics.median(block["step_seconds"]) for block in blocks],
        "phase_seconds": {phase: phases[phase] for phase in PHASES},
        "samples": statistics.mean(every("samples_per_step")),
        "trained": statistics.mean(every("samples_per_step")),  # trl_step.py ends unless one update covers them all
        "tokens": statistics.mean(every("generated_tokens")),
        "computed": statistics.mean(every("computed_tokens")),
        "peak_mib": peak,
        "versions": blocks[0]["versions"],
    }


def unequal(ours: Result, theirs: Result, samples: int) -> list[str]:
    """Return in what the two sides' work differed."""
    sides = {"megarl": ours, "TRL": theirs}
    faults = [
        f"{name} trained on {side['trained']:g} of {samples} samples per step"
        for name, side in sides.items()
        if side["trained"] != samples
    ]
    if abs(ours["tokens"] / theirs["tokens"] - 1) > MOST_APART:
        faults.append(f"megarl generated {ours['tokens']:.0f} tokens per step, TRL {theirs['tokens']:.0f}")
    return faults


def table(document: Result) -> str:
    """Return one Markdown table of all workloads. Behind a phase's seconds: the roofline, which counts a shared
    prompt once, as a share of them."""
    machine = document["machine"]
    lines = [
        f"{machine['processor']}, {CORES} cores; load {machine['load_before']:.1f} before the start\n",
        "| Workload | Program | Trained | Sampled | Computed | Step | Generation | Update | Weight sync | Memory | "
        "Speed-up |",
        "|---|---|" + "--:|" * 9,
    ]
    for name, result in document["workloads"].items():
        bounds = result["rooflines"]
        rates = "{:.0f} GFLOP/s, {:.0f} GB/s".format(*(rate / 1e9 for rate in result["machine"].values()))
        rows = [[f"roofline ({rates})", "", "", "", "", *(f"{bounds[phase]:.3g} s" for phase in PHASES), "", ""]]
        for key in (key for key in PROGRAMS if key in result):
            side, phases = result[key], []
            for phase, seconds in side["phase_seconds"].items():
                share = f" ({bounds[phase] / seconds:.0%})" if seconds and key != "megarl_skipping" else ""
                phases.append(f"{seconds:.2f} s{share}" if seconds else "")
            work = [f"{side['trained']:.0f} of {side['samples']:.0f}", *(f"{side[k]:,.0f}" for k in COUNTS)]
            memory = f"{side['peak_mib'] / 1024:.1f} GiB"
            rows.append(
                [
                    PROGRAMS[key].format(**side),
                    *work,
                    f"{side['step_seconds']:.2f} s",
                    *phases,
                    memory,
                    speed_up(result, key),
                ]
            )
        lines += ["| " + " | ".join([name, *row]) + " |" for row in rows]
    return "\n".join(lines)


def speed_up(result: Result, key: str) -> str:
    theirs, ours = result["trl"], result[key]
    if key == "megarl_skipping":
        return f"{theirs['step_seconds'] / ours['step_seconds']:.2f}, less work"
    ratios = [one / other for one, other in zip(theirs["blocks"], ours["blocks"], strict=True)]
    return "1" if key == "trl" else f"{statistics.median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})"


def processor() -> str:
    names = [line for line in Path("/proc/cpuinfo").read_text().splitlines() if line.startswith("model name")]
    return names[0].partition(":")[2].strip() if names else platform.machine()


if __name__ == "__main__":
    try:
        main()
    except (UserError, DoesNotRun) as error:
        sys.exit(f"step.py: error: {error}")
