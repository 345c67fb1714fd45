"""Read the tensors of Hugging Face folders, copy their other files, and write whole models."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path, PurePath
from typing import Any

import torch
from safetensors import safe_open
from torch import Tensor

from megarl.files import read_json, refuse_pointer
from megarl.models.buckets import bucketfuls
from megarl.models.export import exporting, remove_weights, save_tensors
from megarl.models.family import Architecture
from megarl.models.weights import hf_names, stored_as, stored_shapes
from megarl.phases import get_on
from megarl.types import UserError

SINGLE, INDEX = "model.safetensors", "model.safetensors.index.json"
EMBEDDING, HEAD = "model.embed_tokens.weight", "lm_head.weight"
ROWS = 8192  # compared at a time
SHARD_BYTES = 5 * 10**9  # size limit of a file
_DTYPES = ("F64", "F32", "F16", "BF16")  # numbers stored as another type are not the weights themselves
_OTHER_WEIGHTS = (".bin", ".pt", ".pth", ".gguf", ".h5", ".msgpack", ".ot", ".onnx", ".npz")
_WEIGHT_FILES = (".safetensors", ".index.json", *_OTHER_WEIGHTS)
_IGNORED = re.compile(r"rotary_emb\.inv_freq$")  # a buffer in old exports; megarl computes it


class HuggingFaceFiles:
    """The tensors in the files that transformers would load from a folder, read one at a time.

    These files are model.safetensors, or else those that its index names; `unread` are the other safetensors files.
    """

    def __init__(self, folder: str | Path) -> None:
        self._files: dict[str, Any] = {}
        place: dict[str, str] = {}
        files = _weight_files(Path(folder))
        for file in files:
            path = Path(folder) / file
            refuse_pointer(path)
            try:
                handle = safe_open(path, framework="pt")
            except Exception as error:  # safetensors raises its own type for truncated or foreign files
                raise UserError(f"{path} is not a readable safetensors file ({error})") from None
            for name in handle.keys():  # noqa: SIM118, a handle is no dictionary
                if name in place:
                    raise UserError(f"model.path={folder}: {name} is both in {place[name]} and in {file}; keep one")
                self._files[name], place[name] = handle, file
        present = {file.name for file in Path(folder).iterdir() if file.name.endswith((".safetensors", INDEX))}
        self.unread = sorted(present - {*files} - ({INDEX} if files != [SINGLE] else set()))

    def check_names(self, arch: Architecture, folder: str | Path) -> None:
        """Raises UserError, naming the tensors, if some are missing, have a wrong shape or are read by no layer here.

        Also if they are stored as a type that isn't a number's, or contradict the configuration.
        """
        drafts = tuple(f"model.layers.{arch.num_layers + i}." for i in range(arch.draft_layers))
        present = {name for name in self._files if not _IGNORED.search(name) and not name.startswith(drafts)}
        shapes = stored_shapes(arch)
        expected = shapes.keys()
        if arch.tied_embeddings:
            present.discard(HEAD)
        for what, names in (("lacks", expected - present), ("has unknown tensors", present - expected)):
            if names:
                raise UserError(f"model.path={folder} {what}: {_listed(names)}")
        for name in sorted(expected):
            stored = self._files[name].get_slice(name)
            shape, implied = stored.get_shape(), list(shapes[name])
            if shape != implied:
                raise UserError(f"model.path={folder}: {name} has shape {shape}, config.json implies {implied}")
            if stored.get_dtype() not in _DTYPES:
                raise UserError(
                    f"model.path={folder}: {name} is stored as {stored.get_dtype()}, expected one of "
                    f"{', '.join(_DTYPES)}; quantised weights are not supported"
                )
        if arch.tied_embeddings and HEAD in self._files and not self._equal(EMBEDDING, HEAD):
            raise UserError(
                f"model.path={folder}: {HEAD} differs from {EMBEDDING}, but config.json ties them "
                "(tie_word_embeddings); set it to false, or remove the tensor that isn't the model's"
            )

    def __getitem__(self, name: str) -> Tensor:
        stored, place = stored_as(name)
        file = self._files[stored]
        return file.get_tensor(stored) if place is None else file.get_slice(stored)[place]

    def tensors(self, arch: Architecture) -> Iterator[tuple[str, Tensor]]:
        """Yield (name, tensor) for all that a model of this architecture needs."""
        return ((name, self[name]) for name in sorted(hf_names(arch)))

    def _equal(self, first: str, second: str) -> bool:
        left, right = (self._files[name].get_slice(name) for name in (first, second))
        shape = left.get_shape()
        return shape == right.get_shape() and all(
            torch.equal(left[i : i + ROWS].double(), right[i : i + ROWS].double()) for i in range(0, shape[0], ROWS)
        )


def _weight_files(folder: Path) -> list[str]:
    """Return the names of the files that transformers would load. Raises UserError if it would load something else."""
    if (folder / "adapter_config.json").is_file():
        raise UserError(
            f"model.path={folder} holds an adapter (adapter_config.json); merge it into the model and save the result"
        )
    if (folder / SINGLE).is_file():
        return [SINGLE]
    if (folder / INDEX).is_file():
        return _shards(folder)
    names = sorted(file.name for file in folder.iterdir())
    if found := [name for name in names if name.endswith(".safetensors")]:
        raise UserError(f"model.path={folder} has {_listed(found)} but neither {SINGLE} nor {INDEX}")
    others = [name for name in names if name.endswith(_OTHER_WEIGHTS)]
    instead = f"; save what is in {_listed(others)} in that format (save_pretrained)" if others else ""
    raise UserError(f"model.path={folder} has no *.safetensors file{instead}")


def _shards(folder: Path) -> list[str]:
    """Return the files that the index names. Raises UserError if one is missing."""
    places = read_json(folder / INDEX).get("weight_map")
    if not isinstance(places, dict) or not places or not all(isinstance(name, str) for name in places.values()):
        raise UserError(f"{folder / INDEX} names no files; expected weight_map, a file for each tensor")
    names = sorted({str(PurePath(name)) for name in places.values()})
    for name in names:
        if PurePath(name).is_absolute() or ".." in PurePath(name).parts:
            raise UserError(f"{folder / INDEX} names {name}, which is outside the folder")
    if missing := [name for name in names if not (folder / name).is_file()]:
        raise UserError(f"model.path={folder} lacks {_listed(missing)}, named in {INDEX}")
    return names


def model_files(folder: str | Path) -> list[Path]:
    """Return all files of a Hugging Face folder except weights: configuration, generation configuration, tokenizer."""
    files = [*Path(folder).iterdir(), *Path(folder).glob("additional_chat_templates/*")]
    return [file for file in files if file.is_file() and not file.name.endswith(_WEIGHT_FILES)]


def copy_model_files(source: str | Path, target: Path, ends: Iterable[int] = ()) -> None:
    """Copy the contents of `model_files`, nothing else: a source may be read-only, links, or `target` itself.

    generation_config.json then also names the tokens `ends` as ends of a response.
    """
    target.mkdir(parents=True, exist_ok=True)
    if target.samefile(source):
        return
    for file in model_files(source):
        copy = target / file.relative_to(source)
        copy.parent.mkdir(exist_ok=True)
        copy.unlink(missing_ok=True)
        shutil.copyfile(file, copy)
    file = target / "generation_config.json"
    settings = read_json(file) if file.is_file() else {}
    found = settings.get("eos_token_id")
    known = found if isinstance(found, list) else [found] if found is not None else []
    if further := sorted({*ends} - {*known}):
        file.write_text(json.dumps(settings | {"eos_token_id": [*known, *further]}, indent=2) + "\n")


def save_hf_model(
    target: Path, source: str | Path, tensors: Iterable[tuple[str, Tensor]], ends: Iterable[int] = ()
) -> None:
    """Write a Hugging Face folder with these weights, and everything else as `copy_model_files` does.

    It replaces a model in `target`, as `exporting` describes. Memory holds the weights of one file at a time.
    """
    with exporting(target) as new:
        copy_model_files(source, new, ends)
        dtype = _save_weights(new, tensors)
        config = read_json(new / "config.json")
        config.pop("torch_dtype", None)
        config["dtype"] = str(dtype).removeprefix("torch.")
        (new / "config.json").write_text(json.dumps(config, indent=2) + "\n")


def export_model(
    target: Path, source: str | Path, tensors: Iterable[tuple[str, Tensor]], ends: Iterable[int] = ()
) -> None:
    """Write a run's model. Earlier weights are removed first, so that a failed export never leaves an older model."""
    remove_weights(target)
    save_hf_model(target, source, tensors, ends)


def _save_weights(folder: Path, tensors: Iterable[tuple[str, Tensor]]) -> torch.dtype | None:
    """Write the tensors into a new folder, with an index if they take several files; return the first one's dtype."""
    copies = ((name, tensor.detach().to("cpu", copy=True).contiguous()) for name, tensor in tensors)
    dtype, shards = None, []
    for number, shard in enumerate(bucketfuls(copies, SHARD_BYTES), start=1):
        dtype = dtype or shard[0][1].dtype
        shards.append({name: tensor.nbytes for name, tensor in shard})
        save_tensors(dict(shard), folder / f"{number}.safetensors")
        shard.clear()
        get_on()
    names = [f"model-{i + 1:05d}-of-{len(shards):05d}.safetensors" for i in range(len(shards))]
    if len(shards) == 1:
        names = [SINGLE]
    else:
        places = {name: file for file, shard in zip(names, shards, strict=True) for name in shard}
        size = sum(sum(shard.values()) for shard in shards)
        index = {"metadata": {"total_size": size}, "weight_map": places}
        (folder / INDEX).write_text(json.dumps(index, indent=2) + "\n")
    for number, name in enumerate(names, start=1):
        (folder / f"{number}.safetensors").rename(folder / name)
    return dtype


def _listed(names: Iterable[str]) -> str:
    names = sorted(names)
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")
