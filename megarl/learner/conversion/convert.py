"""Converts a model between a Hugging Face folder and a Megatron distributed checkpoint.

One process does it, with one layer in memory at a time.
"""

import os
import signal
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from megarl.config import LearnerConfig, Precision
from megarl.learner.checkpoints.base_model import base_of
from megarl.learner.checkpoints.checkpoint import has_adapters, model_filler, open_verified, save_model, stored_dtypes
from megarl.learner.checkpoints.integrity import how_verified
from megarl.learner.checkpoints.shards import Shards
from megarl.learner.conversion.certificate import SIGNATURE, cast, certificate
from megarl.learner.conversion.layers import LayeredModel, Load, Rows
from megarl.learner.mesh import Mesh
from megarl.learner.model import Stage, build_model, params_dtype, transformer_config
from megarl.learner.modules.lora import add_adapters, save_adapters
from megarl.learner.modules.token_rows import add_token_rows
from megarl.learner.weights import checked_files
from megarl.models.family import architecture, read_hf_config
from megarl.models.storage.carried import carried_tensors, compare_carried, lacks_declared_head
from megarl.models.storage.find_checkpoint import find_checkpoint
from megarl.models.storage.hugging_face import HuggingFaceFiles, save_hf_model
from megarl.models.weights import FLOAT32, hf_names, hf_shape, to_store
from megarl.runtime.files import NotWritten, refusal, write_whole
from megarl.runtime.storage.outputs import check_new_folder, check_own, new_folder
from megarl.types import UserError

PRECISIONS: dict[torch.dtype, Precision] = {torch.float32: "fp32", torch.bfloat16: "bf16"}


def to_megatron(source: Path, out: Path, precision: Precision | None, mesh: Mesh, certify: bool = False) -> str:
    """Write a Megatron checkpoint, and return a line that says what was written."""
    hf_config = read_hf_config(source)
    arch = architecture(hf_config)
    files = HuggingFaceFiles(source)
    files.check_names(arch, source)
    dtypes = {tensor.dtype for name, tensor in files.tensors(arch) if not name.endswith(FLOAT32)}
    precision = precision or _precision_of(source, dtypes)
    model = _empty_model(hf_config, precision, mesh)
    layered, not_read = LayeredModel(model, arch), f"; not read: {', '.join(files.unread)}" if files.unread else ""
    with new_folder(out) as written:
        save_model(model, mesh, written, source, layered.piece_reader(files))
        del files  # which unmaps them
        carried = compare_carried(source, written / "hf")
        if certify:
            load = _from_checkpoint(model, mesh, open_verified(written, mesh))
            proof = certificate(layered, load, precision, source, written, mesh, carried=carried)
    if certify:
        write_whole(certificate_of(out), proof)
    return _summary(out, len(hf_names(arch)), model, precision, dtypes, carried) + not_read


def to_hf(
    source: Path,
    out: Path,
    precision: Precision | None,
    mesh: Mesh,
    certify: bool = False,
    base_model: Path | None = None,
    merges: bool = True,
) -> str:
    """Write a Hugging Face folder, and return a line that says what was written. Adapters are merged into their base
    model: `base_model`, or else the run's. Without `merges`, they go to the subfolder adapter/. Qwen4's n-gram
    table comes from the base model too."""
    checkpoint = find_checkpoint(source)
    shards = open_verified(checkpoint, mesh)
    hf_folder = checkpoint / "hf"
    hf_config = read_hf_config(hf_folder)
    arch, dtypes = architecture(hf_config), stored_dtypes(shards)
    precision = precision or _precision_of(checkpoint, dtypes)
    about = {"source": str(checkpoint), "source_verified": how_verified(checkpoint)}
    if base_model and not (has_adapters(shards) or arch.ngrams):
        raise UserError(f"{checkpoint} holds a whole model, not adapters; leave out --base-model")
    base, lora, initial, rounding = base_of(checkpoint, base_model) if has_adapters(shards) else (None, None, None, "")
    carried = len(carried_tensors(base or hf_folder, base_model))
    model = _empty_model(hf_config, "bf16" if dtypes == {torch.bfloat16} else "fp32", mesh)  # rounds nothing
    if base and lora:
        base_files = checked_files(model, arch, base, initial, rounding)
        add_adapters(model, lora, mesh, arch)
        add_token_rows(model, lora.tokens, mesh)
        model_filler(model, mesh, shards)(param for param in model.parameters() if param.requires_grad)
        about["adapters_merged_into"] = str(base)
    layered = LayeredModel(model, arch)
    load = partial(layered.load_hf, base_files) if lora else _from_checkpoint(model, mesh, shards)

    def read_layer(layer: int | None) -> Iterator[tuple[str, Tensor]]:
        with layered.loaded(layer, load) as rows:
            yield from to_store(_in_precision(layered.hf_tensors(rows, merges), precision, bool(lora)), arch)

    outline = (
        (name, torch.empty(hf_shape(name, arch), dtype=param.dtype, device="meta"))
        for weight, param in layered.rows
        for name in weight.hf
    )
    with new_folder(out) as written:
        planned = to_store(_in_precision(outline, precision, is_merged=False), arch)
        save_hf_model(written, hf_folder, planned, carried_from=base, read_layer=read_layer, table_in=base_model)
        compare_carried(base or hf_folder, written, base_model)
        if lora and not merges:
            with layered.loaded(None, load):  # trained tokens are saved as whole rows of the embedding
                save_adapters(written / "adapter", model, arch, lora, mesh, str(base))
        if certify:
            proof = certificate(layered, load, precision, written, written, mesh, of_checkpoint=about, carried=carried)
    if certify:
        write_whole(certificate_of(out), proof)
    dropped = f"; no MTP head, which config.json declares but {base or checkpoint} lacks" * lacks_declared_head(out)
    return _summary(out, len(hf_names(arch)), model, precision, dtypes, carried) + dropped


def _from_checkpoint(model: Stage, mesh: Mesh, shards: Shards) -> Load:
    fill = model_filler(model, mesh, shards)

    def load(rows: Rows) -> None:
        for _, param in rows:
            param.data = torch.full_like(param, torch.nan)  # what the checkpoint lacks then equals nothing
        fill(param for _, param in rows)

    return load


def _in_precision(
    tensors: Iterator[tuple[str, Tensor]], precision: Precision, is_merged: bool
) -> Iterator[tuple[str, Tensor]]:
    for name, tensor in tensors:
        yield name, tensor if name.endswith(FLOAT32) else cast(tensor, params_dtype(precision), is_merged)


def _empty_model(hf_config: Any, precision: Precision, mesh: Mesh) -> Stage:
    """Build a model to hold weights, not to train: without initialisation Megatron doesn't mark how ranks share
    parameters, and the gradient's norm depends on these marks."""
    config = transformer_config(hf_config, LearnerConfig(), precision)
    config.perform_initialization = False
    return build_model(hf_config, config, mesh)


COMMANDS: dict[str, Callable[..., str]] = {"to-megatron": to_megatron, "to-hf": to_hf}


def convert(
    command: str,
    source: Path,
    out: Path,
    precision: Precision | None,
    mesh: Mesh,
    certify: bool = False,
    base_model: Path | None = None,
    merges: bool = True,
) -> str:
    """Run a command if `out` is new or empty; `certify` also writes a certificate beside it; `base_model` and `merges`
    are for `to_hf`. Raises UserError, or NotWritten if the system refuses the output."""
    check_new_folder(out)
    if certify:
        check_own(beside := certificate_of(out), SIGNATURE, "move it away, or name another output")
        if beside.parent.is_dir() and not os.access(beside.parent, os.W_OK):
            raise UserError(f"{beside} can't be written: no permission in {beside.parent}; name a folder inside {out}")
    try:
        if base_model or not merges:
            return to_hf(source, out, precision, mesh, certify, base_model, merges)
        return COMMANDS[command](source, out, precision, mesh, certify)
    except UserError as error:
        raise UserError(str(error).replace("model.path=", "")) from None  # this command has no such setting
    except Exception as error:  # safetensors and torch have their own types for a full disk
        if isinstance(error, OSError) and ".megarl-" in str(error.filename):
            error.filename = str(out)  # the scratch file is gone, and means nothing to the user
        if words := refusal(error, out):
            raise NotWritten(words) from None
        raise


def certificate_of(out: Path) -> Path:
    named = out if out.name not in ("", "..") else Path(os.path.abspath(out))
    return named.with_name(named.name + ".certificate.json")


def _precision_of(source: Path, dtypes: set[torch.dtype]) -> Precision:
    """Return the precision of the stored tensors. Raises UserError unless all have one type that Megatron trains in."""
    if len(dtypes) == 1 and (dtype := next(iter(dtypes))) in PRECISIONS:
        return PRECISIONS[dtype]
    stored = ", ".join(sorted(str(dtype).removeprefix("torch.") for dtype in dtypes)) or "no tensors of a model"
    raise UserError(f"{source} holds {stored}; choose what to write with --dtype fp32 or bf16")


def _summary(out: Path, tensors: int, model: Any, precision: Precision, stored: set[torch.dtype], carried: int) -> str:
    parameters = sum(param.numel() for name, param in model.named_parameters() if ".adapters." not in name)
    size = sum(file.stat().st_size for file in out.rglob("*") if file.is_file())
    dtype = params_dtype(precision)
    wider = sorted(str(other).removeprefix("torch.") for other in stored if torch.promote_types(other, dtype) != dtype)
    rounded = f"; rounded from {', '.join(wider)}" if wider else ""
    return (
        f"{out}: {tensors} Hugging Face tensors, {parameters:,} parameters in {precision}, {size:,} bytes on disk"
        f"{rounded}{f'; {carried} untrained tensors carried over' if carried else ''}"
    )


def main() -> None:
    """Run `to_hf` in the stored precision, for a process that mustn't import Megatron itself:
    python -m megarl.learner.conversion.convert CHECKPOINT OUT [--unmerged]"""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # leave no copies of the model behind
    source, out = (Path(argument) for argument in sys.argv[1:3])
    mesh = Mesh(LearnerConfig(world_size=1))
    try:
        print(convert("to-hf", source, out, None, mesh, merges="--unmerged" not in sys.argv[3:]))
    except (UserError, NotWritten, OSError) as error:
        sys.exit(str(error))
    mesh.close()


if __name__ == "__main__":
    main()
