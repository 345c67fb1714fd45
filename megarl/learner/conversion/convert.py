"""Converts a model between a Hugging Face folder and a Megatron distributed checkpoint, in one process."""

from __future__ import annotations

import mmap
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import accumulate
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from megarl.config import LearnerConfig, Precision
from megarl.learner.checkpoints.base_model import base_of
from megarl.learner.checkpoints.checkpoint import (
    fill_model,
    has_adapters,
    load_model,
    open_verified,
    save_model,
    stored_dtypes,
)
from megarl.learner.checkpoints.integrity import how_verified
from megarl.learner.conversion.certificate import SIGNATURE, cast, certificate
from megarl.learner.mesh import Mesh
from megarl.learner.model import Stage, build_model, params_dtype, transformer_config
from megarl.learner.modules.lora import add_adapters, merged, save_adapters
from megarl.learner.modules.token_rows import add_token_rows
from megarl.learner.weights import WeightStream, load_hf_weights
from megarl.models.family import architecture, read_hf_config
from megarl.models.storage.carried import carried_tensors, compare_carried
from megarl.models.storage.find_checkpoint import find_checkpoint
from megarl.models.storage.hugging_face import HuggingFaceFiles, save_hf_model
from megarl.models.weights import FLOAT32, hf_names, to_store
from megarl.runtime.files import NotWritten, refusal, write_whole
from megarl.runtime.outputs import check_new_folder, check_own, new_folder, reserve, scratch
from megarl.types import UserError

PRECISIONS: dict[torch.dtype, Precision] = {torch.float32: "fp32", torch.bfloat16: "bf16"}
ALIGNMENT = 64  # bytes, of a parameter in the scratch file, as in torch's allocator


@contextmanager
def _on_disk(model: Any, place: Path) -> Iterator[None]:
    """Keep the model's parameters in one file in `place`, mapped into memory: the system loads what is used, and
    writes it back when memory is short, so a model may be larger than the memory."""
    params = [param for param in model.parameters() if param.device.type == "cpu"]
    *offsets, size = accumulate((-(-param.nbytes // ALIGNMENT) * ALIGNMENT for param in params), initial=0)
    with scratch(place, "parameters") as folder:
        if params:
            reserve(file := folder / "all", size)
            with file.open("r+b") as opened:
                mapped = mmap.mmap(opened.fileno(), size)
        for param, offset in zip(params, offsets, strict=True):
            # Not views of one tensor: the checkpoint's writer would copy those into memory.
            param.data = torch.frombuffer(mapped, dtype=param.dtype, count=param.numel(), offset=offset).view_as(param)
        yield
        if params:
            mapped.flush()  # raises if a write-back has failed, after which parameters may have been read as zeros


def to_megatron(source: Path, out: Path, precision: Precision | None, mesh: Mesh, certify: bool = False) -> str:
    """Write a Megatron checkpoint, and return a line that says what was written."""
    hf_config = read_hf_config(source)
    arch = architecture(hf_config)
    files = HuggingFaceFiles(source)
    files.check_names(arch, source)
    dtypes = {tensor.dtype for name, tensor in files.tensors(arch) if not name.endswith(FLOAT32)}
    precision = precision or _precision_of(source, dtypes)
    model = _empty_model(hf_config, precision, mesh)
    with new_folder(out) as partial, _on_disk(model, partial.parent):
        load_hf_weights(model, arch, mesh, source)
        save_model(model, mesh, partial, source)
        carried = compare_carried(source, partial / "hf")
        if certify:
            for param in model.parameters():
                param.data.fill_(torch.nan)
            load_model(model, mesh, partial)
            proof = certificate(model, arch, precision, source, partial, mesh, carried=carried)
    if certify:
        write_whole(certificate_of(out), proof)
    not_read = f"; not read: {', '.join(files.unread)}" if files.unread else ""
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
    model: `base_model`, or else the run's. Without `merges`, they go to the subfolder adapter/."""
    checkpoint = find_checkpoint(source)
    shards = open_verified(checkpoint, mesh)
    hf_folder = checkpoint / "hf"
    hf_config = read_hf_config(hf_folder)
    arch, dtypes = architecture(hf_config), stored_dtypes(shards)
    precision = precision or _precision_of(checkpoint, dtypes)
    about = {"source": str(checkpoint), "source_verified": how_verified(checkpoint)}
    if base_model and not has_adapters(shards):
        raise UserError(f"{checkpoint} holds a whole model, not adapters; leave out --base-model")
    base, lora, initial, rounding = base_of(checkpoint, base_model) if has_adapters(shards) else (None, None, None, "")
    carried = len(carried_tensors(base or hf_folder))
    model = _empty_model(hf_config, "bf16" if dtypes == {torch.bfloat16} else "fp32", mesh)  # rounds nothing
    with new_folder(out) as partial, _on_disk(model, partial.parent):
        if base and lora:
            load_hf_weights(model, arch, mesh, base, initial, rounding)
            add_adapters(model, lora, mesh, arch)
            add_token_rows(model, lora.tokens, mesh)
            about["adapters_merged_into"] = str(base)
        fill_model(model, mesh, shards)
        stream = WeightStream(model, arch, mesh, merged(model)) if merges else WeightStream(model, arch, mesh)
        tensors = _in_precision(stream.tensors(), precision, is_merged=bool(lora))
        save_hf_model(partial, hf_folder, to_store(tensors, arch), carried_from=base)
        compare_carried(base or hf_folder, partial)
        if lora and not merges:
            save_adapters(partial / "adapter", model, arch, lora, mesh, str(base))
        if certify:
            proof = certificate(model, arch, precision, partial, partial, mesh, of_checkpoint=about, carried=carried)
    if certify:
        write_whole(certificate_of(out), proof)
    return _summary(out, len(hf_names(arch)), model, precision, dtypes, carried)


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
