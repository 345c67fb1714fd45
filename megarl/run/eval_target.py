"""What `megarl eval` evaluates when it is given a run's folder, or the config that a run has recorded."""

from __future__ import annotations

import re
from pathlib import Path

from megarl.config.shipped import CONFIGS
from megarl.models.storage.find_model import find_model
from megarl.run.resume import held_by
from megarl.runtime.records import config_file, recorded_in
from megarl.types import UserError


def evaluation_of(config: str, overrides: list[str]) -> tuple[str, list[str]]:
    """Return the config and overrides of `megarl eval CONFIG OVERRIDES`. Raises UserError.

    A run stands for its latest checkpoint and its settings, with the results in RUN/evaluations/CHECKPOINT.
    """
    path = Path(config).expanduser()
    is_folder = path.is_dir() and config not in CONFIGS
    run = path if is_folder else recorded_in(path)
    held = held_by(run) if run else None
    if is_folder and held == "eval":
        return str(config_file(path)), overrides
    if is_folder and held not in ("train", "sft"):
        raise UserError(f"{config} holds no run; name a run's folder or a config, which takes a model in model.path")
    if run is None or held not in ("train", "sft"):
        return config, overrides
    given = dict(override.partition("=")[::2] for override in overrides)
    model = Path(given["model.path"]) if "model.path" in given else find_model(str(run))
    name = re.sub(r"[^\w-]+", "_", str(model).removeprefix(f"{run}/").removeprefix("checkpoints/"))
    defaults = [f"model.path={model}", f"run.dir={run / 'evaluations' / name}", "eval.max_prompt_tokens=null"]
    return str(config_file(run)) if is_folder else config, [*defaults, *overrides]
