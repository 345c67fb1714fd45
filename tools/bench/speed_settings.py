"""Simulate the lines that `megarl plan` prints, beside the other choices of speed settings, on a virtual clock.

    python tools/bench/speed_settings.py [--workloads 4b_dapo,32b] [--out FILE]

The planner gets each workload's mean lengths. Its rivals are the other subsets of the speed settings, and the other
sizes of engines, if it expects them within --margin of its choice. A step is the simulated rollout (see rollout.py)
with the planner's time for the learner and the weight sync. Drafters are those of drafters.py.
"""

import argparse
import gc
import itertools
import json
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import geometric_mean, mean

sys.path += [str(Path(__file__).resolve().parents[2] / "tests" / folder) for folder in ("support", "planner")]

from drafters import SIMULATED  # noqa: E402
from published_drafters import like_deepseeks, write_config  # noqa: E402
from published_models import MODELS  # noqa: E402
from simulation.clock import run_virtually  # noqa: E402
from simulation.engine_model import Decoding, EngineModel  # noqa: E402
from simulation.steps import Simulation  # noqa: E402
from simulation.workload import LARGEST_WORKLOADS, LONG_WORKLOADS, WORKLOADS, Workload  # noqa: E402
from sync_table import H100  # noqa: E402

from megarl.config import Config, load_config  # noqa: E402
from megarl.models.architecture import Architecture  # noqa: E402
from megarl.planner.drafts import Drafter  # noqa: E402
from megarl.planner.engine_rates import engine_rates  # noqa: E402
from megarl.planner.parameters import planned_architecture  # noqa: E402
from megarl.planner.search import Layout, layouts, planned_budget, ranked, with_engines, with_planned_sizes  # noqa: E402
from megarl.planner.speed_search import SpeedSearch  # noqa: E402
from megarl.planner.speed_settings import Effect  # noqa: E402
from megarl.planner.step_time import Lengths, compute_seconds  # noqa: E402
from megarl.planner.sync_time import sync_seconds  # noqa: E402

ALL = {"7b": WORKLOADS["7b"]} | SIMULATED | LONG_WORKLOADS | LARGEST_WORKLOADS
WARM_UP = MEASURED = 2  # steps with staleness; an on-policy run has one


def mean_lengths(workload: Workload, config: Config) -> Lengths:
    samples = [workload.turns_of(0, 1, prompt, 0, config.rollout.max_response_tokens) for prompt in range(4000)]
    tool = workload.tool_tokens * mean(len(turns) - 1 for turns in samples)
    generated = mean(sum(tokens for tokens, _ in turns) for turns in samples)
    return Lengths(workload.prompt, generated + tool, tool, workload.filtered)


class Simulator:
    """Simulates a workload's steps. `file` keeps the rollouts so far, by all that they depend on."""

    def __init__(self, name: str, config: Config, arch: Architecture, file: Path) -> None:
        self.name, self.arch, self.file, self.lengths = name, arch, file, mean_lengths(ALL[name], config)
        self.stored = json.loads(file.read_text()) if file.exists() else {}
        self.sync = sync_seconds(config.with_settings(rollout={"engines": 1}), arch, config.learner.world_size, H100)

    def step(self, config: Config) -> float:
        memory = planned_budget(config, self.arch, H100)
        plan = compute_seconds(config, self.arch, memory, config.learner.world_size, H100, self.lengths)
        rates, decoding = engine_rates(config, self.arch, memory, H100), Decoding()
        drafter, learning = Drafter.of(config, self.arch), plan["scoring"] + plan["update"] + plan["offload"]
        if drafter and drafter.has_known_gain:
            decoding = replace(decoding, drafter=drafter, schedule=drafter.schedule(rates, config))
        overlapped = learning if "overlap" in plan else 0.0

        async def rollout() -> dict[str, float]:
            simulation = Simulation(config, rates, ALL[self.name], 1, model=partial(EngineModel, decoding=decoding))
            if config.schedule.max_staleness:
                return await simulation.carried_steps(WARM_UP, MEASURED, overlapped)
            return (await simulation.step(1))[1]

        key = f"{self.name} {rates} {decoding} {config.max_sequences} {config.rollout.engines}"
        key += f" {config.schedule.max_staleness} {overlapped:.0f}"
        if key not in self.stored:
            self.stored[key] = run_virtually(rollout())["seconds"]
            self.file.write_text(json.dumps(self.stored, indent=1) + "\n")
        return self.stored[key] + learning - overlapped + self.sync


def rivals(
    search: SpeedSearch, chosen: Layout, arch: Architecture, lengths: Lengths, corrects: bool
) -> Iterator[Layout]:
    """Yield the chosen settings with engines of each size, and every other set of settings with its best engines."""
    if chosen.config.rollout.placement == "colocated":
        yield from with_engines(chosen.config, arch, chosen.ranks, H100, lengths)
    exact = [setting for setting in search.settings if setting.effect is Effect.NONE]
    subsets = [subset for count in range(len(exact) + 1) for subset in itertools.combinations(exact, count)]
    for corrected, subset in itertools.product(search.corrected_sets() if corrects else [()], subsets):
        if proposal := search.proposal((*corrected, *subset)):
            yield proposal.layout


def compare(name: str, folder: Path, margin: float, file: Path) -> dict[str, dict[str, float]]:
    """Return for each line its planned and simulated gain, and its simulated time over the best rival's."""
    workload, results = ALL[name], {}
    (folder / "config.json").write_text(json.dumps(MODELS[workload.config][1]))
    settings, arch = [f"model.path={folder}", *workload.settings], planned_architecture(str(folder))
    config = with_planned_sizes(load_config(workload.config, settings), arch, H100)
    simulator, gpus = Simulator(name, config, arch, file), config.learner.world_size
    shipped = simulator.step(config)
    drafter = write_config(folder / "drafter", like_deepseeks(workload.config, max_position_embeddings=2**17))
    for suffix, more in {"": [], ", drafter": [f"rollout.drafter={drafter}"]}.items():
        config = load_config(workload.config, [*settings, *more])
        fitting = [layout for layout in layouts(config, arch, gpus, H100, simulator.lengths) if not layout.refusal]
        search = SpeedSearch(config, ranked(fitting)[0], arch, gpus, H100, simulator.lengths)
        proposals, best = search.proposals(), shipped
        for line, effect in (("first", Effect.NONE), ("second", Effect.CORRECTED)):
            chosen = proposals.get(effect, proposals[Effect.NONE])
            near = {  # one of those that are planned alike
                round(layout.step, 3): layout
                for layout in rivals(search, chosen.layout, arch, simulator.lengths, effect is Effect.CORRECTED)
                if not layout.refusal and layout.step <= margin * chosen.layout.step
            }
            seconds = simulator.step(chosen.layout.config)
            best = min(best, seconds, *(simulator.step(layout.config) for layout in near.values()))
            results[line + suffix] = {
                "gain": shipped / seconds,
                "over_best": seconds / best,
                "rivals": len(near),
                "planned_over_simulated": chosen.layout.step / seconds,
            }
            print(name, line + suffix, results[line + suffix], chosen.overrides, file=sys.stderr, flush=True)
    return results


def table(results: dict[str, dict[str, dict[str, float]]]) -> str:
    columns = [*next(iter(results.values()))]
    lines = [f"| Workload | {' | '.join(map(str.capitalize, columns))} | Over the best |", "|---|" + "--:|" * 5]
    for name, row in results.items():
        gains = " | ".join(f"{row[column]['gain']:.2f}" for column in columns)
        lines.append(f"| `{name}` | {gains} | {max(line['over_best'] for line in row.values()) - 1:.0%} |")
    means = (geometric_mean(row[column]["gain"] for row in results.values()) for column in columns)
    return "\n".join([*lines, f"| Geometric mean | {' | '.join(f'{gain:.2f}' for gain in means)} | |"])


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workloads", type=lambda text: text.split(","), default=[*ALL], help=",".join(ALL))
    parser.add_argument("--margin", type=float, default=1.2, help="of a rival's planned step; default: %(default)s")
    parser.add_argument("--out", type=Path, help="a JSON file of the simulated rollouts; those in it aren't run again")
    options = parser.parse_args(arguments)
    if set(options.workloads).difference(ALL):
        parser.error(f"--workloads takes {', '.join(ALL)}")
    results = {}
    gc.freeze()
    for name in options.workloads:
        with tempfile.TemporaryDirectory() as folder:
            results[name] = compare(name, Path(folder), options.margin, options.out or Path(folder, "rollouts.json"))
    print(f"Simulated speed-ups of a step:\n\n{table(results)}")


if __name__ == "__main__":
    main()
