"""megarl plan for sft and dpo: the fastest layouts of the learner that fit the given GPUs."""

import argparse
import json
from dataclasses import asdict, replace

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table

from megarl.config import Config
from megarl.config.learner import LoraConfig
from megarl.config.model_rules import check_training
from megarl.data.sft.limits import token_limits
from megarl.models.architecture import Architecture
from megarl.planner.disk import disk_bytes
from megarl.planner.gpus import Gpu
from megarl.planner.host_memory import describe
from megarl.planner.offline import assumed_lengths, learner_settings, offline_layouts, offline_sizes, update_gib
from megarl.planner.search import Layout, ranked
from megarl.planner.speed_settings import pasted
from megarl.planner.step_time import Lengths
from megarl.runtime.memory import GIB
from megarl.types import UserError

SHOWN = 5
MOST_GPUS = 4096  # up to which an error says how many would fit


def plan_offline(options: argparse.Namespace, config: Config, arch: Architecture, gpu: Gpu) -> None:
    """Print the fastest layouts that fit. Raises UserError, saying why, if none does."""
    lengths = _lengths(options, config)
    layouts = [*offline_layouts(config, arch, options.gpus, gpu, lengths)]
    fitting = ranked([layout for layout in layouts if layout.refusal is None])
    if not layouts:  # a setting may rule out every layout
        check_training(arch, config)
    if not fitting:
        closest = min(layouts, key=lambda layout: update_gib(layout.memory), default=None)
        why = closest.refusal if closest else "no parallel layout uses this number of GPUs"
        advice = _advice(config, arch, options.gpus, gpu, lengths)
        raise UserError(f"{config.model.path} doesn't fit {options.gpus} {options.gpu}: {why}; {advice}")
    disk = {use: size / GIB for use, size in disk_bytes(config, offline_sizes(config, arch)).items() if size}
    if options.json:
        print(json.dumps([_as_json(layout, arch, disk) for layout in fitting[:SHOWN]], indent=2))
        return
    console, job = Console(highlight=False), config.run.job
    console.print(_table(fitting[:SHOWN], f"{len(fitting)} of {len(layouts)} layouts fit {options.gpus} {options.gpu}"))
    console.print(f"The first line, for megarl {job}:\n")
    console.print(pasted(learner_settings(fitting[0])), soft_wrap=True, markup=False, emoji=False)
    console.print(
        f"\nMemory is that of full micro-batches of {config.micro_batch_tokens:,} tokens. The run takes of a node's "
        f"memory {describe(fitting[0].host(arch))}, and of the disk {describe(disk)}.\n\n"
        f"Times are calculated, for steps of {config.schedule.prompts_per_step:,} rows with prompts of "
        f"{lengths.prompt:,.0f} and responses of {lengths.response:,.0f} tokens; give your means with --prompt-tokens "
        "and --response-tokens, or measure with megarl rehearse."
    )
    if job == "dpo":
        console.print("The reference scores each pair once, before the first step; later epochs take only the update.")


def _lengths(options: argparse.Namespace, config: Config) -> Lengths:
    """Return the mean lengths that the flags give, or else the assumed ones. Raises UserError."""
    if options.tool_tokens is not None or options.acceptance is not None:
        raise UserError(f"--tool-tokens and --acceptance are about generation, and {config.run.job} has none")
    lengths, longest = assumed_lengths(config), token_limits(config, "conversation").sequence
    for name, count in (("prompt", options.prompt_tokens), ("response", options.response_tokens)):
        if count is not None and not 1 <= count < longest:
            raise UserError(f"--{name}-tokens {count}: expected a mean from 1 to {longest - 1}")
        if count is not None:
            lengths = replace(lengths, **{name: count})
    return lengths


def _advice(config: Config, arch: Architecture, gpus: int, gpu: Gpu, lengths: Lengths) -> str:
    """Return the changes with which some layout fits."""

    def fits(changed: Config, count: int) -> bool:
        return any(layout.refusal is None for layout in offline_layouts(changed, arch, count, gpu, lengths))

    ways = []
    counts = (2**power for power in range(gpus.bit_length(), MOST_GPUS.bit_length()))
    if enough := next((count for count in counts if fits(config, count)), None):
        ways.append(f"more GPUs ({enough} fit)")
    if not config.learner.lora and fits(config.with_settings(learner={"lora": LoraConfig()}), gpus):
        ways.append(f"learner.lora.rank={LoraConfig().rank}")
    tokens = config.micro_batch_tokens // 4
    if tokens > 1 and fits(config.with_settings(learner={"micro_batch_tokens": tokens}), gpus):
        ways.append(f"learner.micro_batch_tokens={tokens}, which drops longer rows")
    return f"use {', or '.join(ways)}" if ways else "more GPUs don't help; use larger GPUs"


def _as_json(layout: Layout, arch: Architecture, disk: dict[str, float]) -> dict[str, object]:
    return {
        "settings": learner_settings(layout),
        "gib": asdict(replace(layout.memory, engine=0.0, engine_weights=0.0, engines=0, longest=0.0)),
        "host_gib": layout.host(arch),
        "seconds": layout.seconds,
        "disk_gib": disk,
        "step_seconds": layout.step,
        "step_seconds_range": layout.step_range,
    }


def _table(best: list[Layout], title: str) -> Table:
    table = Table(title=f"{title}; times in seconds", title_justify="left", box=SIMPLE_HEAD, min_width=60)
    parts = [name for name, seconds in best[0].seconds.items() if seconds]
    table.add_column("layout")
    for column in ("GiB", "step", *parts):
        table.add_column(column, justify="right", no_wrap=True)
    for layout in best:
        step = "-".join(f"{seconds:.1f}" for seconds in layout.step_range)
        times = (f"{layout.seconds[name]:,.1f}" for name in parts)
        table.add_row(layout.name, f"{update_gib(layout.memory):.0f}", step, *times)
    return table
