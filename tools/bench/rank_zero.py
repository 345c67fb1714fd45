"""Measure how rank 0's CPU time and memory per step grow with the number of responses.

    python tools/bench/rank_zero.py [--responses 2048,20480] [--steps 2] [--out FILE] [key=value ...]

Rank 0 alone requests, grades, journals, batches and logs all responses of a step, so on a cluster it is the first to
fall behind. This runs the quick start with GRPO on one rank and one engine. The main thread also computes the update;
the other threads do only the work per response. Sizes run one after the other: CPU time needs no idle machine.
"""

import argparse
import json
import statistics
import tempfile
from contextlib import closing
from pathlib import Path

import psutil
from blocks import Megarl, tree

from megarl.commands.prefork import ENGINE

SAMPLES = 8
ALONE = ["learner.world_size=1", "learner.tensor_model_parallel_size=1", "data.eval=null", "recipe=grpo"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--responses", type=lambda text: list(map(int, text.split(","))), default=[2048, 20480])
    parser.add_argument("--steps", type=int, default=2, help="after one to warm up")
    parser.add_argument("--out", type=Path, help="write the numbers as JSON")
    parser.add_argument("overrides", nargs="*", metavar="section.key=value")
    options = parser.parse_args()
    if options.steps < 2 or any(count < 1 or count % SAMPLES for count in options.responses):
        parser.error(f"--steps must be at least 2, and --responses multiples of {SAMPLES}")
    results = {}
    for count in options.responses:
        with tempfile.TemporaryDirectory() as folder:
            results[count] = measure(Path(folder) / "run", count, options.steps, options.overrides)
    print("| Responses | Main thread | Other threads | Peak memory |\n|--:|--:|--:|--:|")
    for count, one in results.items():
        print(f"| {count:,} | {one['main_seconds']:.2f} s | {one['other_seconds']:.2f} s | {one['peak_gib']:.2f} GiB |")
    if options.out:
        options.out.write_text(json.dumps(results, indent=2) + "\n")


def measure(folder: Path, responses: int, steps: int, overrides: list[str]) -> dict[str, float]:
    batch = [f"schedule.prompts_per_step={responses // SAMPLES}", f"schedule.samples_per_prompt={SAMPLES}"]
    with closing(Megarl(folder, "quickstart", [*ALONE, *batch, *overrides], warmup=1)) as run:
        engine = next(one for one in tree(run.process.pid) if ENGINE in one.cmdline())
        rank = psutil.Process(engine.ppid())
        before = cpu_seconds(rank)
        rows = run.block(steps - 1)  # which also finishes the step that the warm-up's end has cut
        whole, main_thread = ((now - then) / steps for now, then in zip(cpu_seconds(rank), before, strict=True))
    return {
        "main_seconds": main_thread,
        "other_seconds": whole - main_thread,
        "peak_gib": rows[-1]["memory/rank_peak"],
        "tokens": statistics.mean(row["tokens/generated"] for row in rows),
    }


def cpu_seconds(process: psutil.Process) -> tuple[float, float]:
    """Return the CPU time of a process so far, and that of its main thread."""
    main_thread = next(thread for thread in process.threads() if thread.id == process.pid)
    return sum(process.cpu_times()[:2]), main_thread.user_time + main_thread.system_time


if __name__ == "__main__":
    main()
