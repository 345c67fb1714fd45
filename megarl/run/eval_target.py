"""What `megarl eval` evaluates when it is given a run's folder, or the config that a run has recorded."""

import re
import shlex
from pathlib import Path

from megarl.config.jobs import JOBS
from megarl.config.shipped import CONFIGS
from megarl.models.storage.find_checkpoint import padded
from megarl.models.storage.find_model import find_model
from megarl.run.resume import held_by
from megarl.runtime.storage.records import config_file, recorded_in
from megarl.types import UserError

_IN_A_RUN = re.compile(r"(.*?/)??(hf|adapter|checkpoints/step_\d+|exports/step_\d+(/hf|/adapter)?)")  # run, model


def evaluation_of(config: str, overrides: list[str]) -> tuple[str, list[str]]:
    """Return the config and overrides of `megarl eval CONFIG OVERRIDES`. Raises UserError.

    A run stands for its latest checkpoint and its settings, with the results in RUN/evaluations/CHECKPOINT. A
    checkpoint or an export in a run's folder has that run's settings.
    """
    path = padded(Path(config).expanduser())
    of_run = _IN_A_RUN.fullmatch(path.as_posix())
    if of_run and held_by(owner := Path(of_run[1] or ".")) in JOBS and config_file(owner).is_file():
        return evaluation_of(str(owner), [f"model.path={find_model(str(path))}", *overrides])
    is_folder = path.is_dir() and config not in CONFIGS
    run = path if is_folder else recorded_in(path)
    held = held_by(run) if run else None
    if is_folder and held == "eval":
        return str(config_file(path)), overrides
    if is_folder and held not in JOBS:
        overrides = [f"model.path={config}", f"run.dir=evals/{path.resolve().name}"]
        command = shlex.join(["megarl", "eval", "CONFIG", *overrides])
        raise UserError(f"{config} holds no run; a model needs a config that names the data and reward: {command}")
    if run is None or held not in JOBS:
        return config, overrides
    given = dict(override.partition("=")[::2] for override in overrides)
    model = padded(Path(given["model.path"])) if "model.path" in given else find_model(str(run))
    name = re.sub(r"[^\w-]+", "_", str(model).removeprefix(f"{run}/").removeprefix("checkpoints/"))
    defaults = [f"model.path={model}", f"run.dir={run / 'evaluations' / name}", "eval.max_prompt_tokens=null"]
    return str(config_file(run)) if is_folder else config, [*defaults, *overrides]


def regrading_of(config: str, overrides: list[str], responses: Path) -> tuple[str, list[str]]:
    """Do as `evaluation_of` for `--responses`, whose results go to a new folder, RESPONSES/regraded/NUMBER."""
    path = Path(config).expanduser()
    numbers = [int(folder.name) for folder in responses.glob("regraded/*") if folder.name.isdecimal()]
    default = f"run.dir={responses / 'regraded' / f'{max(numbers, default=0) + 1:03d}'}"
    return str(config_file(path)) if path.is_dir() and config not in CONFIGS else config, [default, *overrides]
