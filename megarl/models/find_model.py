"""Find the model that a path or a name refers to, and provide it as a Hugging Face folder."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from megarl.models.find_checkpoint import find_checkpoint
from megarl.runtime import outputs
from megarl.runtime.processes import python_command, python_path
from megarl.types import UserError


def find_model(path: str) -> Path:
    """Return a Hugging Face folder, local or fetched from the hub, or a checkpoint; for a run, its newest one."""
    folder = Path(path)
    if (folder / "config.json").is_file():
        return folder
    if (folder / "adapter").is_dir() and (folder / "hf/config.json").is_file():
        return folder / "hf"  # this run's checkpoints hold only its adapters
    if folder.is_dir():
        return find_checkpoint(folder)
    if path.count("/") != 1 or path.startswith((".", "~", "/")):
        raise UserError(f"model.path={path} is not a folder; expected a Hugging Face model folder or a checkpoint")
    from huggingface_hub import snapshot_download

    try:
        return Path(
            snapshot_download(path, allow_patterns=["*.json", "*.safetensors", "*.model", "*.jinja", "merges.txt"])
        )
    except Exception as error:  # the hub client raises dozens of types; all mean that this name can't be had
        reason = (str(error).splitlines() or [type(error).__name__])[0]
        raise UserError(f"model.path={path}: neither a folder nor a model that could be fetched: {reason}") from None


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
        command = python_command("megarl.learner.convert", str(model), str(converted))
        environment = os.environ | python_path() | {"CUDA_VISIBLE_DEVICES": ""}  # the model may be larger than a GPU
        done = subprocess.run(command, env=environment, capture_output=True, text=True, pass_fds=held)
        if done.returncode:
            reason = (done.stderr.strip().splitlines() or [f"exit status {done.returncode}"])[-1]
            raise UserError(f"model.path={model} can't be converted: {reason}")
        yield converted
