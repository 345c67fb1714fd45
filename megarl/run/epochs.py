"""run.epochs and run.every_epoch, turned into steps."""

import math
from pathlib import Path

from megarl.config import Config
from megarl.config.contradictions import length_contradictions
from megarl.models.storage.find_checkpoint import find_checkpoint, step_of
from megarl.run.resume import held_by
from megarl.run.stages import ORIGIN
from megarl.runtime.files import read_json
from megarl.types import UserError


def counts_epochs(config: Config) -> bool:
    """Return whether the run's steps are known only once its prompts are counted."""
    return config.run.epochs is not None or bool(config.run.every_epoch)


def counted_epochs(config: Config, prompts: int) -> Config:
    """Return the config with the steps of run.epochs and run.every_epoch, for so many prompts. Raises UserError."""
    run = config.run
    if not counts_epochs(config):
        return config
    epoch = prompts // config.schedule.prompts_per_step
    intervals = {f"{action}_every": epoch for action in run.every_epoch}
    config = config.with_settings(run={**intervals, "every_epoch": []})
    if run.epochs is not None:
        config = config.with_steps(_first_step(config) + math.ceil(round(run.epochs * epoch, 9)))
    if line := next(length_contradictions(config), None):
        raise UserError(line)
    return config


def _first_step(config: Config) -> int:
    folder = Path(config.run.dir)
    if config.run.init_from is None:
        return 0
    if held_by(folder) and (folder / ORIGIN).is_file():
        return int(read_json(folder / ORIGIN)["step"])
    return step_of(find_checkpoint(Path(config.run.init_from)))
