"""Simulate what drafts, carried responses and async scheduling save of a step on H100s, on a virtual clock.

    python tools/bench/tail.py [--workloads 30b_long,32b_long] [--variants plain,drafts] [--out FILE] [key=value ...]

A step is the simulated rollout (see rollout.py) plus the planner's time for the learner and the weight sync.
"""

import argparse
import gc
import itertools
import json
import sys
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import geometric_mean, mean

sys.path += [str(Path(__file__).resolve().parents[2] / "tests" / folder) for folder in ("support", "planner")]

from simulation.clock import run_virtually  # noqa: E402
from simulation.engine_model import Decoding, EngineModel  # noqa: E402
from simulation.steps import Simulation  # noqa: E402
from simulation.workload import LARGEST_WORKLOADS, LENGTHS, LONG_WORKLOADS, WORKLOADS, Workload  # noqa: E402
from sync_table import H100, shipped  # noqa: E402

from megarl.planner.drafts import USUAL_DRAFTS, Drafter  # noqa: E402
from megarl.planner.engine_rates import engine_rates  # noqa: E402
from megarl.planner.step_time import Lengths, compute_seconds  # noqa: E402
from megarl.planner.sync_time import sync_seconds  # noqa: E402

CARRIED = ("schedule.max_staleness=1", "rollout.weight_update=carry_over", "recipe.mismatch=seq_tis")
WARM_UP, MEASURED = 2, 4  # steps with carried responses; on-policy runs have one of each


@dataclass(frozen=True)
class Variant:
    title: str
    drafts: bool = False
    carries: bool = False
    async_scheduling: bool = True
    attention_slowdown: float = 1.0


VARIANTS = {
    "plain": Variant("On-policy"),
    "drafts": Variant("with drafts", drafts=True),
    "slow_drafts": Variant("with drafts that slow attention by 20%", drafts=True, attention_slowdown=1.2),
    "carry_sync": Variant("Carry-over, without async scheduling", carries=True, async_scheduling=False),
    "carry": Variant("Carry-over", carries=True),
    "both": Variant("with drafts", drafts=True, carries=True),
    "slow_both": Variant("with drafts that slow attention by 20%", drafts=True, carries=True, attention_slowdown=1.2),
}


def simulate(workload: Workload, variant: Variant, seed: int, overrides: list[str]) -> dict[str, float]:
    """Return the seconds of a step's rollout, of all its other parts, and of the planner's rollout."""
    settings = [*(CARRIED if variant.carries else ()), f"rollout.speculative_tokens={USUAL_DRAFTS * variant.drafts}"]
    config, arch, memory = shipped(workload.config, *workload.settings, *settings, *overrides)
    rates, decoding = engine_rates(config, arch, memory, H100), Decoding(variant.async_scheduling)
    if drafter := Drafter.of(config, arch):  # the schedule doesn't know of a slowdown
        slowed = replace(drafter, attention_slowdown=variant.attention_slowdown)
        decoding = replace(decoding, drafter=slowed, schedule=drafter.schedule(rates, config))

    async def rollout() -> dict[str, float]:
        simulation = Simulation(config, rates, workload, seed, model=partial(EngineModel, decoding=decoding))
        if variant.carries:
            return await simulation.carried_steps(WARM_UP, MEASURED)
        await simulation.step(0)
        return (await simulation.step(1))[1]

    figures, gpus = run_virtually(rollout()), config.learner.world_size
    lengths = Lengths(workload.prompt, figures["length"], figures["tool_tokens"], workload.filtered)
    plan = compute_seconds(config, arch, memory, gpus, H100, lengths)
    if workload.config not in SYNCS:
        SYNCS[workload.config] = sync_seconds(config, arch, gpus, H100)
    others = plan["scoring"] + plan["update"] + plan["offload"] + SYNCS[workload.config]
    return {"rollout": figures["seconds"], "others": others, "planned_rollout": plan["generation"]}


SYNCS: dict[str, float] = {}  # by config; slow to plan


def table(results: dict[str, dict[str, float]]) -> str:
    """Return the mean step of each workload and variant, and the speed-up over the first variant."""
    steps: dict[str, dict[str, list[float]]] = {}
    for case, seconds in results.items():
        workload, lengths, variant, _ = case.split()
        column = workload if lengths == LENGTHS[0] else f"{workload}, {lengths}"
        steps.setdefault(variant, {}).setdefault(column, []).append(seconds["rollout"] + seconds["others"])
    rows = {name: {column: mean(times) for column, times in steps[name].items()} for name in VARIANTS if name in steps}
    baseline = next(iter(rows.values()))
    lines = [
        f"| | {' | '.join(f'`{column}`' for column in baseline)} | Speed-up |",
        "|---|" + "--:|" * (len(baseline) + 1),
    ]
    for name, row in rows.items():
        speed_up = geometric_mean(baseline[column] / row[column] for column in baseline)
        cells = [VARIANTS[name].title, *(f"{row[column]:,.0f} s" for column in baseline), f"{speed_up:.2f}"]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    workloads = LARGEST_WORKLOADS | LONG_WORKLOADS | WORKLOADS
    known = {"workloads": (workloads, LONG_WORKLOADS), "lengths": (LENGTHS, LENGTHS[:1]), "variants": (VARIANTS,) * 2}
    for name, (choices, default) in known.items():
        parser.add_argument(f"--{name}", type=lambda text: text.split(","), default=[*default], help=",".join(choices))
    parser.add_argument("--seeds", type=lambda text: [*map(int, text.split(","))], default=[1, 2])
    parser.add_argument("--out", type=Path, help="a JSON file of results; the cases that it has aren't run again")
    parser.add_argument("overrides", nargs="*", metavar="section.key=value")
    options = parser.parse_args(arguments)
    for name, (choices, _) in known.items():
        if set(getattr(options, name)).difference(choices):
            parser.error(f"--{name} takes {', '.join(choices)}")
    stored, results = json.loads(options.out.read_text()) if options.out and options.out.exists() else {}, {}
    gc.freeze()
    for name, lengths, variant, seed in itertools.product(
        options.workloads, options.lengths, options.variants, options.seeds
    ):
        if (case := f"{name} {lengths} {variant} {seed}") not in stored:
            seconds = simulate(replace(workloads[name], lengths=lengths), VARIANTS[variant], seed, options.overrides)
            stored[case] = {part: round(value, 1) for part, value in seconds.items()}
            print(case, stored[case], file=sys.stderr, flush=True)
            if options.out:
                options.out.write_text(json.dumps(stored, indent=1) + "\n")
        results[case] = stored[case]
    print(f"Simulated:\n\n{table(results)}")


if __name__ == "__main__":
    main()
