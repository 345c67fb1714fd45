"""megarl replay: check what is to be replayed, then start the ranks that do it, or be one of them."""

import argparse
import os
import shutil
import tempfile
from pathlib import Path

from megarl.commands.replay.source import Steps, check_models, find_steps, replay_config, warn_of_edits
from megarl.config import Config
from megarl.loop.preflight.model import check_model, check_reference
from megarl.run.checkpoint_layout import check_layout
from megarl.run.launcher import found_by_launch, launch
from megarl.runtime.distributed.rank import join_launcher, launched_by_megarl
from megarl.runtime.imports import importing, without_wandb
from megarl.runtime.libraries.supported import LEARNER, check_libraries
from megarl.runtime.messages.terminal import obeys_accept
from megarl.runtime.storage.outputs import check_own
from megarl.runtime.storage.records import SIGNATURES
from megarl.types import UserError


def replay(options: argparse.Namespace) -> None:
    is_rank, steps, out = join_launcher(), None, None
    check_libraries(*LEARNER)
    if not is_rank or os.environ["RANK"] == "0":
        steps, out = found_by_launch() if launched_by_megarl() else _chosen(options)
    config = replay_config(options.run, options.overrides)
    _replay(config, options, is_rank, steps, out)


@obeys_accept
def _replay(config: Config, options: argparse.Namespace, is_rank: bool, steps: Steps | None, out: Path | None) -> None:
    if steps and not launched_by_megarl():
        check_model(config, "sft")  # a replay has no engines either
        check_reference(config)
        check_models(config, options.run)
        warn_of_edits(config, options.run)
        check_layout(config, steps.checkpoint)
    if not is_rank:
        return _launch(config, options.arguments, (steps, out))
    with importing(), without_wandb():
        from megarl.commands.replay import summary

    summary.replay(config, steps, out)


def _chosen(options: argparse.Namespace) -> tuple[Steps, Path]:
    steps = find_steps(options.run, options.step)
    out: Path = options.out or Path(f"replay_{options.run.resolve().name}_step_{steps.incident.step}.html")
    check_own(out, SIGNATURES["replay.html"], "move it away, or name another with --out")
    if not os.access(out.absolute().parent, os.W_OK):
        raise UserError(f"{out} can't be written; name another with --out")
    return steps, out


def _launch(config: Config, arguments: list[str], found: object) -> None:
    """The ranks' logs go to a temporary folder, which stays only if one of them fails."""
    logs = tempfile.mkdtemp(prefix="megarl-replay-")
    try:
        launch(config.with_settings(run={"dir": logs}), arguments, found)
    except UserError, KeyboardInterrupt:
        shutil.rmtree(logs, ignore_errors=True)
        raise
    shutil.rmtree(logs, ignore_errors=True)
