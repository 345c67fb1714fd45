"""Find the model that a path or a name refers to, and provide it as a Hugging Face folder."""

import os
import shlex
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from megarl.models.storage.find_checkpoint import find_checkpoint, padded, step_folders
from megarl.models.storage.hub import SNAPSHOT, download, is_hub_id
from megarl.runtime.files import read_json
from megarl.runtime.processes import python_command, python_path
from megarl.runtime.storage import outputs
from megarl.types import UserError

ADAPTER_CONFIG = "adapter_config.json"


def find_model(path: str, key: str = "model.path=", *, weights: bool = True) -> Path:
    """Return a Hugging Face folder, local or fetched from the hub, or a checkpoint; for a run, its latest checkpoint.

    A run's hf/ may be older than that, so it is used only if no checkpoint is left. Errors begin with `key`.
    """
    folder = padded(Path(path))
    if (folder / "config.json").is_file() or is_adapter(folder):
        return folder
    if (folder / "hf/config.json").is_file() and not _has_checkpoints(folder):
        return folder / "hf"
    if folder.is_dir() or folder.parent.name == "checkpoints" and folder.parent.is_dir():
        return find_checkpoint(folder)
    if not is_hub_id(path):
        raise UserError(f"{key}{path} is not a folder; expected a Hugging Face model folder or a checkpoint")
    return download(path, key, weights=weights)


def model_folder(path: str, key: str = "model.path=", *, weights: bool = True) -> Path | str:
    """Return the Hugging Face folder to train from: a hub model's, or the path as given, which preflight checks."""
    if is_hub_id(path):
        return download(path, key, weights=weights)
    if not (Path(path) / "config.json").is_file() and _has_checkpoints(padded(Path(path))):
        raise UserError(
            f"{key}{path} holds Megatron checkpoints; continue from them with run.init_from={path} and that run's "
            f"model.path, or name the output of `megarl convert to-hf {shlex.quote(str(path))} MODEL`"
        )
    return path


def check_is_model_folder(path: str | Path) -> None:
    """Raise UserError if there is no such folder."""
    folder = Path(path)
    if not folder.is_dir():
        is_name = len(folder.parts) == 2 and folder.parts[0] != "models" and not folder.parent.exists()  # a hub name
        download_it = shlex.join(["hf", "download", str(path), "--local-dir", f"models/{folder.name}"])
        get = f"; {download_it} gets it" if is_name else ""
        raise UserError(
            f"model.path={path} is not a folder; expected a Hugging Face model folder (config.json, *.safetensors){get}"
        )


def is_adapter(folder: str | Path) -> bool:
    """Return whether a folder holds a PEFT adapter, and no model beside it."""
    return os.path.isfile(Path(folder, ADAPTER_CONFIG)) and not any(Path(folder).glob("model*.safetensors"))


def base_folder(adapter: str | Path, given: str | None = None, *, weights: bool = True) -> Path | str:
    """Return the folder of an adapter's base model: `given`, or else the one that it names. Raises UserError."""
    settings = read_json(Path(adapter, ADAPTER_CONFIG))
    name = given or str(settings.get("base_model_name_or_path") or "")
    if not given and is_hub_id(name) and settings.get("revision"):
        name += f"@{settings['revision']}"
    elif not os.path.isdir(name) and SNAPSHOT.search(name):  # in another machine's cache
        name = "@".join(filter(None, published_name(name)))
    if not (is_hub_id(name) or os.path.isdir(name)):
        raise UserError(f"model.path={adapter} is an adapter of {name!r}, which is not here; name it in model.base")
    return model_folder(name, f"model.path={adapter} is an adapter of model.base=", weights=weights)


def published_name(folder: str) -> tuple[str, str | None]:
    """Return how others find a model: the hub id and commit of a folder in a hub cache, or else its absolute path."""
    for path in (os.path.abspath(folder), os.path.realpath(folder)):
        if (found := SNAPSHOT.search(path)) and found.end() == len(path):
            return f"{found[1]}/{found[2]}", found[3]
    return os.path.abspath(folder), None


def _has_checkpoints(folder: Path) -> bool:
    return (folder / "metadata.json").is_file() or bool(step_folders(folder / "checkpoints"))


def described_in(model: Path) -> Path:
    """Return the folder that has the config.json and tokenizer of a model, which may be a checkpoint."""
    return model if (model / "config.json").is_file() or is_adapter(model) else model / "hf"


@contextmanager
def hf_folder(
    model: Path, scratch: Path, say: Callable[[str], object], held: Sequence[int] = (), merges: bool = True
) -> Iterator[Path]:
    """Provide the model as a Hugging Face folder; a checkpoint is converted into a new folder in `scratch`.

    Another process converts it, and keeps the files `held` open. Without `merges`, a checkpoint's adapters go to the
    folder's adapter/.
    """
    if described_in(model) == model:
        yield model
        return
    say(f"converting {model} to the Hugging Face format")
    with outputs.scratch(scratch, "converted") as folder:
        converted = folder / "converted"
        command = python_command("megarl.learner.conversion.convert", str(model), str(converted))
        command += [] if merges else ["--unmerged"]
        environment = os.environ | python_path() | {"CUDA_VISIBLE_DEVICES": ""}  # the model may be larger than a GPU
        done = subprocess.run(command, env=environment, capture_output=True, text=True, pass_fds=held)
        if done.returncode:
            reason = (done.stderr.strip().splitlines() or [f"exit status {done.returncode}"])[-1]
            raise UserError(f"model.path={model} can't be converted: {reason}")
        yield converted
