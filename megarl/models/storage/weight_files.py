"""The safetensors files that transformers loads from a folder, and their tensors under the names that it gives them."""

import re
from collections.abc import Iterable
from pathlib import Path, PurePath
from typing import Any, NamedTuple

import torch
from safetensors import safe_open

from megarl.runtime.files import read_json, refuse_pointer
from megarl.runtime.storage.private_inputs import count_as_input
from megarl.types import UserError

SINGLE, INDEX = "model.safetensors", "model.safetensors.index.json"
EMBEDDING, HEAD = "model.embed_tokens.weight", "lm_head.weight"
MTP = "mtp."  # the prefix of an MTP head that isn't numbered among the layers
NAMED_FILE = "transformers_weights"  # a key of config.json: the file or index to load instead of these
OTHER_WEIGHTS = (".bin", ".pt", ".pth", ".gguf", ".h5", ".msgpack", ".ot", ".onnx", ".onnx_data", ".npz", ".ckpt")
ROWS = 8192  # compared at a time
_TEXT_MODEL = r"(?:model\.){0,2}(?:language_model\.(?:model\.)?|text_model\.)?"
_MODULES = r"embed_tokens|layers|norm|norm_f|rotary_emb|hyper_connection_mixer|\w*per_layer\w*"  # of a decoder
_DECODER = re.compile(_TEXT_MODEL + rf"((?:{_MODULES})\..+)")
_BACKBONE = re.compile(r"^(?:model\.)?(?:(?:backbone\.|model\.)?embeddings\.|backbone\.)")  # Nemotron's decoder
_LAYER = re.compile(r"model\.layers\.(\d+)\.")
_HEAD = re.compile(r"(?:model\.)?(?:language_model\.)?lm_head\.weight")
_MISPLACED_ENCODER = re.compile(r"^model\.language_model\.(?=visual\.)")  # Qwen3.5's, as transformers 5.5 saved it


class Stored(NamedTuple):
    """A tensor in a file."""

    file: str
    name: str  # as in the file
    view: Any  # reads parts of it, and has its shape and dtype
    handle: Any  # of the file

    def read(self) -> torch.Tensor:
        return self.handle.get_tensor(self.name)

    def equals(self, other: Stored) -> bool:
        shape = self.view.get_shape()
        if shape != other.view.get_shape():
            return False
        if not shape:
            return torch.equal(self.read().double(), other.read().double())
        rows = (slice(i, i + ROWS) for i in range(0, shape[0], ROWS))
        return all(torch.equal(self.view[part].double(), other.view[part].double()) for part in rows)


def stored_tensors(folder: Path, files: Iterable[str] = ()) -> dict[str, Stored]:
    """Return the tensors of the folder's model, or of these files in it, by their names in a causal LM.

    Raises UserError if they can't be read.
    """
    tensors: dict[str, Stored] = {}
    for file in files or weight_files(folder)[1]:
        refuse_pointer(folder / file)
        count_as_input(folder / file)
        try:
            handle = safe_open(folder / file, framework="pt")
        except Exception as error:  # safetensors raises its own type for truncated or foreign files
            raise UserError(f"{folder / file} is not a readable safetensors file ({error})") from None
        for name in handle.keys():  # noqa: SIM118, a handle is no dictionary
            stored = Stored(file, name, handle.get_slice(name), handle)
            first = tensors.setdefault(causal_lm_name(name), stored)
            if first is not stored and not first.equals(stored):
                raise UserError(f"model.path={folder}: {name} is both in {first.file} and in {file}; keep one")
    return tensors


def causal_lm_name(name: str) -> str:
    """transformers adds or removes one "model.", so that it loads what a bare decoder or a wrapper has saved. A
    multimodal model has its causal LM under "language_model." or "text_model."."""
    name = _BACKBONE.sub(lambda prefix: "model.embed_tokens." if "embeddings" in prefix[0] else "model.", name)
    if found := _DECODER.fullmatch(name):
        return f"model.{found[1]}"
    return HEAD if _HEAD.fullmatch(name) else _MISPLACED_ENCODER.sub("model.", name)


def layer_of(name: str) -> int | None:
    """Return the number of the decoder layer that a tensor belongs to, or None if it is outside the layers."""
    match = _LAYER.match(causal_lm_name(name))
    return int(match[1]) if match else None


def weight_files(folder: Path) -> tuple[str | None, list[str]]:
    """Return the index, if any, and the files that transformers would load. Raises UserError if it would load
    something else."""
    if (folder / "adapter_config.json").is_file():
        raise UserError(
            f"model.path={folder} holds an adapter (adapter_config.json); merge it into the model and save the result"
        )
    config = folder / "config.json"
    if named := read_json(config).get(NAMED_FILE) if config.is_file() else None:
        if not isinstance(named, str) or not named.endswith((".safetensors", ".safetensors.index.json")):
            raise UserError(f"{config}: {NAMED_FILE}={named!r} is neither a safetensors file nor its index")
        (named,) = _present(folder, [named], config)
        return (None, [named]) if named.endswith(".safetensors") else (named, _shards(folder, folder / named))
    if (folder / SINGLE).is_file():
        return None, [SINGLE]
    if (folder / INDEX).is_file():
        return INDEX, _shards(folder, folder / INDEX)
    names = sorted(file.name for file in folder.iterdir())
    if found := [name for name in names if name.endswith(".safetensors")]:
        raise UserError(f"model.path={folder} has {listed(found)} but neither {SINGLE} nor {INDEX}")
    others = [name for name in names if name.endswith(OTHER_WEIGHTS)]
    instead = f"; save what is in {listed(others)} in that format (save_pretrained)" if others else ""
    raise UserError(f"model.path={folder} has no *.safetensors file{instead}")


def _shards(folder: Path, index: Path) -> list[str]:
    places = read_json(index).get("weight_map")
    if not isinstance(places, dict) or not places or not all(isinstance(name, str) for name in places.values()):
        raise UserError(f"{index} names no files; expected weight_map, a file for each tensor")
    return _present(folder, places.values(), index)


def _present(folder: Path, named: Iterable[str], where: Path) -> list[str]:
    """Return the files that `where` names, each once. Raises UserError if one is missing or outside the folder."""
    names = sorted({str(PurePath(name)) for name in named})
    for name in names:
        if PurePath(name).is_absolute() or ".." in PurePath(name).parts:
            raise UserError(f"{where} names {name}, which is outside the folder")
    if missing := [name for name in names if not (folder / name).is_file()]:
        raise UserError(f"model.path={folder} lacks {listed(missing)}, named in {where.name}")
    return names


def has_own_head(folder: Path) -> bool:
    """Return whether the folder stores an output layer that differs from its embedding; False without weights."""
    try:
        tensors = stored_tensors(folder)
    except UserError:  # reported by whatever needs the weights
        return False
    if HEAD not in tensors or EMBEDDING not in tensors:
        return False
    files = [(folder / tensors[name].file).stat() for name in (HEAD, EMBEDDING)]
    key = tuple((file.st_dev, file.st_ino, file.st_size, file.st_ctime_ns) for file in files)
    if key not in _own_heads:
        _own_heads[key] = not tensors[HEAD].equals(tensors[EMBEDDING])
    return _own_heads[key]


_own_heads: dict[object, bool] = {}  # by the files' identity: comparing equal tensors reads all of both


def listed(names: Iterable[str]) -> str:
    names = sorted(names)
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")
