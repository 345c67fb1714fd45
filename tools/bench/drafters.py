"""Simulate what a trained drafter saves of a step on H100s, at three rates of acceptance, on a virtual clock.

    python tools/bench/drafters.py [--workloads 4b_dapo,32b] [--out FILE]

Every model gets a DSpark drafter like DeepSeek's: five layers of the policy's width, and a block of seven drafts.
A step is the simulated rollout (see rollout.py) plus the planner's time for the learner and the weight sync.
"""

import argparse
import gc
import json
import sys
import tempfile
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import geometric_mean

sys.path += [str(Path(__file__).resolve().parents[2] / "tests" / folder) for folder in ("support", "planner")]

from published_drafters import like_deepseeks, write_config  # noqa: E402
from simulation.clock import run_virtually  # noqa: E402
from simulation.engine_model import Decoding, EngineModel  # noqa: E402
from simulation.steps import Simulation  # noqa: E402
from simulation.workload import LAYOUT_32B, LONG_WORKLOADS, WORKLOADS, Workload  # noqa: E402
from sync_table import H100, shipped  # noqa: E402

from megarl.planner.drafts import TRAINED_ACCEPTANCE, Drafter  # noqa: E402
from megarl.planner.engine_rates import engine_rates  # noqa: E402
from megarl.planner.step_time import Lengths, compute_seconds  # noqa: E402
from megarl.planner.sync_time import sync_seconds  # noqa: E402

SIMULATED = {
    "1_5b": Workload("justrl_1_5b", 5000),
    **{name: WORKLOADS[name] for name in ("4b_dapo", "agents", "30b")},
    "32b": Workload("qwen3_32b", 3500, LAYOUT_32B),
    "32b_long": LONG_WORKLOADS["32b_long"],
    "235b": WORKLOADS["235b"],
}
# The probability that a draft is accepted, if those before it were. Engines choose their drafts for the expected one.
ACCEPTANCE = {"low": 0.6, "expected": TRAINED_ACCEPTANCE, "high": 0.86}


@dataclass(frozen=True)
class Step:
    """Seconds of a step's rollout, and of the learner's parts."""

    rollout: float
    learner: float


def simulate(workload: Workload, *settings: str, acceptance: float = 0.0) -> Step:
    config, arch, memory = shipped(workload.config, *workload.settings, *settings)
    rates, decoding = engine_rates(config, arch, memory, H100), Decoding()
    if drafter := Drafter.of(config, arch):
        decoding = replace(decoding, drafter=drafter.accepting(acceptance), schedule=drafter.schedule(rates, config))

    async def rollout() -> dict[str, float]:
        simulation = Simulation(config, rates, workload, 1, model=partial(EngineModel, decoding=decoding))
        return (await simulation.step(1))[1]

    figures = run_virtually(rollout())
    lengths = Lengths(workload.prompt, figures["length"], figures["tool_tokens"], workload.filtered)
    plan = compute_seconds(config, arch, memory, config.learner.world_size, H100, lengths)
    return Step(figures["seconds"], plan["scoring"] + plan["update"] + plan["offload"])


def step_seconds(workload: Workload, folder: Path) -> dict[str, float]:
    """Return the seconds of a step without a drafter, and with one at each rate of acceptance."""
    config, arch, _ = shipped(workload.config, *workload.settings)
    sync = sync_seconds(config, arch, config.learner.world_size, H100)
    setting = f"rollout.drafter={write_config(folder, like_deepseeks(workload.config))}"
    steps = {"none": simulate(workload)}
    steps |= {case: simulate(workload, setting, acceptance=share) for case, share in ACCEPTANCE.items()}
    return {case: round(step.rollout + step.learner + sync, 1) for case, step in steps.items()}


def table(results: dict[str, dict[str, float]]) -> str:
    lines = [f"| Workload | Without drafts | {' | '.join(map(str.title, ACCEPTANCE))} |", "|---|--:|--:|--:|--:|"]
    speed_ups = {name: [steps["none"] / steps[case] for case in ACCEPTANCE] for name, steps in results.items()}
    for name, row in speed_ups.items():
        lines.append(f"| `{name}` | {results[name]['none']:,.0f} s | {' | '.join(f'{ratio:.2f}' for ratio in row)} |")
    means = [f"{geometric_mean(column):.2f}" for column in zip(*speed_ups.values(), strict=True)]
    return "\n".join([*lines, f"| Geometric mean | | {' | '.join(means)} |"])


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--workloads", type=lambda text: text.split(","), default=[*SIMULATED], help=",".join(SIMULATED)
    )
    parser.add_argument("--out", type=Path, help="a JSON file for the seconds of each step")
    options = parser.parse_args(arguments)
    if set(options.workloads).difference(SIMULATED):
        parser.error(f"--workloads takes {', '.join(SIMULATED)}")
    gc.freeze()
    results = {}
    with tempfile.TemporaryDirectory() as folder:
        for name in options.workloads:
            results[name] = step_seconds(SIMULATED[name], Path(folder, name))
            print(name, results[name], file=sys.stderr, flush=True)
    if options.out:
        options.out.write_text(json.dumps(results, indent=1) + "\n")
    print(f"Simulated speed-ups of a step:\n\n{table(results)}")


if __name__ == "__main__":
    main()
