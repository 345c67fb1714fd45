"""Find the model that a path or a name refers to, and provide it as a Hugging Face folder."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from megarl.models.storage.find_checkpoint import find_checkpoint, step_folders
from megarl.models.storage.hub import download, is_hub_id
from megarl.runtime import outputs
from megarl.runtime.processes import python_command, python_path
from megarl.types import UserError


def find_model(path: str, key: str = "model.path=", *, weights: bool = True) -> Path:
    """Return a Hugging Face folder, local or fetched from the hub, or a checkpoint; for a run, its latest checkpoint.

    A run's hf/ may be older than that, so it is used only if no checkpoint is left. Errors begin with `key`.
    """
    folder = Path(path)
    if (folder / "config.json").is_file():
        return folder
    if (folder / "hf/config.json").is_file() and not _has_checkpoints(folder):
        return folder / "hf"
    if folder.is_dir():
        return find_checkpoint(folder)
    if not is_hub_id(path):
        raise UserError(f"{key}{path} is not a folder; expected a Hugging Face model folder or a checkpoint")
    return download(path, key, weights=weights)


def model_folder(path: str, key: str = "model.path=", *, weights: bool = True) -> Path | str:
    """Return the Hugging Face folder to train from: a hub model's, or the path as given, which preflight checks."""
    if is_hub_id(path):
        return download(path, key, weights=weights)
    if not (Path(path) / "config.json").is_file() and _has_checkpoints(Path(path)):
        raise UserError(
            f"{key}{path} holds Megatron checkpoints; continue from them with run.init_from={path}, or name the "
            f"output of `megarl convert to-hf {path} MODEL`"
        )
    return path


def _has_checkpoints(folder: Path) -> bool:
    return (folder / "metadata.json").is_file() or bool(step_folders(folder / "checkpoints"))


@contextmanager
def hf_folder(model: Path, scratch: Path, say: Callable[[str], object], held: Sequence[int] = ()) -> Iterator[Path]:
    """Provide the model as a Hugging Face folder; a checkpoint is converted into a new folder in `scratch`.

    Another process converts it, and keeps the files `held` open.
    """
    if (model / "config.json").is_file():
        yield model
        return
    say(f"converting {model} to the Hugging Face format")
    with outputs.scratch(scratch, "converted") as folder:
        converted = folder / "converted"
        command = python_command("megarl.learner.conversion.convert", str(model), str(converted))
        environment = os.environ | python_path() | {"CUDA_VISIBLE_DEVICES": ""}  # the model may be larger than a GPU
        done = subprocess.run(command, env=environment, capture_output=True, text=True, pass_fds=held)
        if done.returncode:
            reason = (done.stderr.strip().splitlines() or [f"exit status {done.returncode}"])[-1]
            raise UserError(f"model.path={model} can't be converted: {reason}")
        yield converted
