"""run.epochs and run.every_epoch, turned into steps."""

import math
from pathlib import Path

from megarl.config import Config
from megarl.config.contradictions import length_contradictions
from megarl.data.chat.tokenizer import policy_tokenizer
from megarl.data.prompts import checked_prompts
from megarl.data.sft.demonstrations import Demonstrations
from megarl.models.storage.find_checkpoint import find_checkpoint, step_of
from megarl.run.data_check import load_checked
from megarl.run.prompt_settings import with_chat_template
from megarl.run.resume import begun_origins, held_by
from megarl.run.stages import ORIGIN
from megarl.runtime.files import read_json
from megarl.runtime.messages.terminal import findings_of, obeys_accept
from megarl.types import UserError


@obeys_accept
def counted_epochs(config: Config, command: str) -> Config:
    """Return the config with the steps of run.epochs and run.every_epoch, for which it reads the data.

    Raises UserError.
    """
    run = config.run
    if run.epochs is None and not run.every_epoch:
        return config
    counts: list[int] = []
    findings_of(lambda: counts.append(_prompts(config, command)))  # the checks report them
    epoch = counts[0] // config.schedule.prompts_per_step
    intervals = {f"{action}_every": epoch for action in run.every_epoch}
    config = config.with_settings(run={**intervals, "every_epoch": []})
    if run.epochs is not None:
        config = config.with_steps(_first_step(config) + math.ceil(round(run.epochs * epoch, 9)))
    if line := next(length_contradictions(config), None):
        raise UserError(line)
    return config


def _prompts(config: Config, command: str) -> int:
    tokenizer = policy_tokenizer(config.model)
    splits = load_checked(config, command, begun_origins(config))
    config, problems = with_chat_template(config, splits), splits["train"]
    if command == "sft":
        return len(Demonstrations(config, tokenizer, problems).prompts.prompts)
    return len(checked_prompts(config, "train", tokenizer, problems).prompts)


def _first_step(config: Config) -> int:
    folder = Path(config.run.dir)
    if config.run.init_from is None:
        return 0
    if held_by(folder) and (folder / ORIGIN).is_file():
        return int(read_json(folder / ORIGIN)["step"])
    return step_of(find_checkpoint(Path(config.run.init_from)))
