"""Runs a replay, prints its summary and writes its page. Every rank runs this."""

import json
import math
import shlex
from functools import lru_cache
from pathlib import Path

from rich.table import Table

from megarl.commands.replay.causes import Cause, Texts, causes_of
from megarl.commands.replay.page import page, section
from megarl.commands.replay.results import Replayed, Traced
from megarl.commands.replay.source import Steps
from megarl.commands.replay.steps import replayed
from megarl.config import Config
from megarl.data.chat.tokenizer import policy_tokenizer
from megarl.learner.mesh import Mesh
from megarl.learner.model import check_precision
from megarl.models.storage.find_checkpoint import latest_checkpoint, step_of
from megarl.monitoring.alarm_rules import GRAD_NORM
from megarl.monitoring.token_trace import texts
from megarl.runtime.files import write_whole, writing
from megarl.runtime.messages.console import PlainConsole
from megarl.runtime.messages.terminal import shortened
from megarl.runtime.storage.records import config_file

SHOWN_STEPS, SHOWN_CAUSES, SECTIONS = 5, 8, 5  # in the terminal, and steps with causes on the page


def replay(config: Config, steps: Steps | None, out: Path | None) -> None:
    """Rank 0 has the steps, and the page's file."""
    check_precision(config.model.precision)
    mesh = Mesh(config.learner)
    mesh.wait_for_rank_0()
    steps, console = mesh.broadcast(steps), PlainConsole(quiet=mesh.rank != 0, soft_wrap=True)
    tokenizer = policy_tokenizer(config.model)
    of_tokens = lru_cache(maxsize=64)(lambda one: texts(tokenizer, one.sample.response_ids))

    def prompt_text(one: Traced) -> str:
        read, response = one.sample.context_ids, one.sample.response_ids
        return str(tokenizer.decode(one.prompt.token_ids if read is None else read[: -len(response)]))

    console.print(f"{mesh.layout}; replaying {steps} of {steps.run} from {steps.checkpoint or config.model.path}")
    causes, norms, sections = list[Cause](), [["step", "recorded", "replayed"]], list[str]()
    for result in replayed(config, steps, mesh):
        if mesh.rank == 0:
            causes += (found := causes_of(config, result, of_tokens))
            norms.append(_norms(result))
            if result.step == steps.incident.step or (found and len(sections) < SECTIONS):
                sections.append(section(result, found, of_tokens, prompt_text))
    mesh.close()
    if out:
        ways_on = _ways_on(config, steps, causes)
        with writing(out, "or name another with --out"):
            write_whole(out.resolve(), page(f"Replay of {steps} of {steps.run}", causes, ways_on, norms, sections))
        _print(console, steps, causes, norms, of_tokens)
        for line in (*(f"to continue: {way}" for way in ways_on), f"page: {out}"):
            console.print(line)


def _norms(result: Replayed) -> list[str]:
    recorded = f"{result.recorded[GRAD_NORM]:.6g}" if GRAD_NORM in result.recorded else "-"
    norm = next((one.norm for one in result.gradients if not math.isfinite(one.norm)), result.metrics.get(GRAD_NORM))
    return [str(result.step), recorded, "-" if norm is None else f"{norm:.6g}"]


def _print(console: PlainConsole, steps: Steps, causes: list[Cause], norms: list[list[str]], of_tokens: Texts) -> None:
    table = Table(*norms[0], title="gradient norm", title_justify="left")
    for row in norms[1:][-SHOWN_STEPS:]:
        table.add_row(*row)
    console.print(table)
    if steps.incident.what:
        console.print(f"the run has reported, in step {steps.incident.step}: {steps.incident.what}")
    for cause in causes[:SHOWN_CAUSES]:
        console.print(f"step {cause.step}: {cause.what}")
        if cause.samples:
            console.print(f"  response: {shortened(''.join(of_tokens(cause.samples[0])), 200)!r}")
    if len(causes) > SHOWN_CAUSES:
        console.print(f"{len(causes) - SHOWN_CAUSES} more causes are on the page")
    if not causes and steps.incident.what and steps.incident.spares_checkpoint:
        console.print("the replay finds no cause for that; if it recurs, test the run's GPUs")
    elif not causes:
        console.print("nothing unusual was found")
    if steps.others:
        console.print(f"other steps that --step can replay: {', '.join(map(str, steps.others))}")


def _ways_on(config: Config, steps: Steps, causes: list[Cause]) -> list[str]:
    ways = [*dict.fromkeys(cause.advice for cause in causes if cause.advice)]
    if prompts := [prompt for cause in causes for prompt in cause.prompts]:
        skipped = json.dumps([*dict.fromkeys([*config.schedule.skip_prompts, *prompts])], ensure_ascii=False)
        words = ["megarl", "train", str(config_file(steps.run)), "--resume", f"schedule.skip_prompts={skipped}"]
        ways.insert(0, shlex.join(words))
        latest = latest_checkpoint(steps.run / "checkpoints")
        if latest and step_of(latest) >= min(cause.step for cause in causes if cause.prompts):
            before = f"write {steps.checkpoint.name} into {latest.parent / 'LATEST'}" if steps.checkpoint else ""
            before = before if steps.incident.checkpoint else f"move {latest.parent} away"
            ways.insert(1, f"{latest.name} has learned from them already; to go back before that, first {before}")
    return ways
