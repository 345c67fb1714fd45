"""megarl prove-resume: does a run that is killed twice and resumed end as one that isn't?

Two short runs of a config: one undisturbed, one killed behind its first checkpoint, resumed, killed again and resumed.
Their metrics, samples, weights and optimizer states are compared, bit for bit. On GPUs, whose kernels add numbers in
changing orders, only prompts are, and whether a resumed run learns from the samples that it had.
"""

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from rich.table import Table

from megarl.commands.help import HelpFormatter
from megarl.config import Config, load_config
from megarl.loop.preflight.machine import libraries_of
from megarl.models.storage.find_checkpoint import latest_checkpoint
from megarl.run.metrics_file import read_metrics
from megarl.run.privacy import keep_private
from megarl.runtime.files import path
from megarl.runtime.libraries.supported import check_libraries
from megarl.runtime.machine import usable_gpus
from megarl.runtime.messages.console import PlainConsole
from megarl.runtime.phases import VARIABLE
from megarl.runtime.processes import python_command, python_path
from megarl.samples.reader import read_samples, run_files
from megarl.samples.table import StoredSample
from megarl.types import UserError

KILLS = ("rank 0 update {}", "rank 0 annotate 2")  # of the run, and of the one that resumes it
OFFLINE_KILLS = ("rank 0 update {}", "rank 0 update 2")
TIMED = ("time/", "speed/", "memory/", "engines/")  # metrics that differ between any two runs

EXAMPLES = """\
examples:
  megarl prove-resume quickstart
  megarl prove-resume my.yaml learner.world_size=4 --steps 3 --out /tmp/proof
"""


def main(arguments: list[str], program: str) -> None:
    parser = argparse.ArgumentParser(
        prog=program, description=(__doc__ or "").partition(": ")[2], epilog=EXAMPLES, formatter_class=HelpFormatter
    )
    parser.add_argument("config", help="as for megarl train, sft or dpo, by its run.job")
    parser.add_argument("overrides", nargs="*", default=[], metavar="section.key=value")
    parser.add_argument("--steps", type=int, default=3, help="steps between checkpoints; the run has three checkpoints")
    parser.add_argument("--out", type=path, default=Path("runs/prove_resume"), help="default: %(default)s")
    options = parser.parse_intermixed_args(arguments)
    if options.steps < 2:
        raise UserError("--steps must be 2 or more: a run is killed in its second step after a checkpoint")
    if options.out.exists() or options.out.is_symlink():
        raise UserError(f"{options.out} exists; name another folder with --out")
    settings = [*options.overrides, f"run.steps={3 * options.steps}", f"run.checkpoint_every={options.steps}"]
    settings += ["run.keep_samples=null", "run.mirror=null"]
    config = load_config(options.config, settings)
    check_libraries(*libraries_of(config, config.run.job))
    keep_private(options.out, config, options.config)  # which also has the runs' output
    whole, killed = options.out / "whole", options.out / "killed"
    console = PlainConsole()
    kills = OFFLINE_KILLS if config.is_offline else KILLS
    first, second = (kill.format(2 * options.steps + 1) for kill in kills)  # the first checkpoint is whole by then
    for folder, resume, kill in (
        (whole, False, ""),
        (killed, False, first),
        (killed, True, second),
        (killed, True, ""),
    ):
        console.print(f"{'resuming' if resume else 'running'} {folder}" + f", killed at {kill!r}" * bool(kill))
        _train([config.run.job, options.config, *settings, f"run.dir={folder}", *["--resume"] * resume], folder, kill)
    found = compare(config, whole, killed)
    table = Table()
    table.add_column(f"{3 * options.steps} steps, killed twice")
    table.add_column("as undisturbed")
    for name, different in found.items():
        table.add_row(name, f"no: {different}" if different else "yes")
    console.print(table)
    sys.exit(any(found.values()))


def _train(arguments: list[str], folder: Path, kill: str) -> None:
    """Run `megarl ARGUMENTS`, killed at `kill` if that is set. Raises UserError if it ends otherwise."""
    folder.mkdir(parents=True, exist_ok=True)
    log = folder.with_suffix(".log")
    variables = os.environ | python_path() | {VARIABLE: kill}
    with log.open("a") as file:
        command = python_command("megarl.cli", *arguments)
        status = subprocess.run(command, env=variables, stdout=file, stderr=subprocess.STDOUT).returncode
    if kill and status and not (folder / "checkpoints/LATEST").exists():
        raise UserError(f"the run ended before its first checkpoint, with nothing to resume from ({log})")
    if bool(status) != bool(kill):
        last = next((line for line in reversed(log.read_text().splitlines()) if line.strip()), "")
        raise UserError(f"the run ended with {status}: {last} ({log})")


def compare(config: Config, whole: Path, other: Path) -> dict[str, str | None]:
    """Return what was compared -> the first difference, if any.

    With staleness, episodes or a queue, samples depend on timing, and on GPUs on rounding. Then only the prompts of
    each step are compared, and whether the resumed run learns from the samples that it had before it was killed.
    """
    if config.is_offline:
        return _compare_offline(whole, other)
    exact = config.is_reproducible and not usable_gpus()
    found = {}
    results_choose_prompts = config.recipe.backfill != "none" or config.recipe.retire_at or config.run.callbacks
    if exact or not (results_choose_prompts or config.recipe.skip_zero_variance):
        found["prompts"] = _first(*(_samples(run, ["prompt_id", "sample"]) for run in (whole, other)))
    if exact:
        found["samples"] = _first(_samples(whole), _samples(other))
        found["metrics"] = _first(_metrics(whole), _metrics(other))
        found["weights and optimizer"] = _first(_digests(whole), _digests(other))
    else:
        before = {name: row for run in (other / "history").iterdir() for name, row in _samples(run).items()}
        now = _samples(other)
        found["replayed samples"] = _first(before, {name: now.get(name) for name in before})
    return found


def _compare_offline(whole: Path, other: Path) -> dict[str, str | None]:
    """sft and dpo have no samples. On GPUs their results depend on rounding, so only the steps' rates are compared."""
    if usable_gpus():
        rates = ({name: rate for name, rate in _metrics(run).items() if "optim/lr" in name} for run in (whole, other))
        return {"steps and learning rates": _first(*rates)}
    return {
        "metrics": _first(_metrics(whole), _metrics(other)),
        "weights and optimizer": _first(_digests(whole), _digests(other)),
    }


def _first(one: dict[Any, Any], other: dict[Any, Any]) -> str | None:
    """Return where they first differ."""
    if not one:
        return "nothing was recorded"
    return next((str(key) for key in [*one, *other] if one.get(key) != other.get(key)), None)


def _samples(run: Path, keys: list[str] | None = None) -> dict[str, Any]:
    columns = keys or [name for name in StoredSample.__struct_fields__ if name != "by_token"]  # the learner adds that
    return {
        f"{file.path.stem}, row {i}": {key: getattr(row, key) for key in columns}
        for file in run_files(run)
        if file.kind == "train"
        for i, row in enumerate(read_samples(file))
    }


def _metrics(run: Path) -> dict[str, Any]:
    rows = read_metrics(run)
    return {
        f"{name} of step {row['step']}": value
        for row in rows
        for name, value in row.items()
        if not name.startswith(TIMED)
    }


def _digests(run: Path) -> dict[str, Any]:
    """Return the digests of the last checkpoint's shards, which hold its models and optimizers."""
    checkpoint = latest_checkpoint(run / "checkpoints")
    assert checkpoint, "a run that has ended has one"
    digests = json.loads((checkpoint / "files.json").read_text())
    return {name: digest for name, digest in digests.items() if name.endswith(".distcp")}
