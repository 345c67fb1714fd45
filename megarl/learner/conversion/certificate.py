"""The certificate of `megarl convert`: how its output, read back, compares with its source and with transformers."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch

from megarl.config import Precision
from megarl.learner.conversion.compare import Reading, first_parted, read_by_megarl, read_by_transformers
from megarl.learner.mesh import Mesh
from megarl.learner.mismatch_limits import LIMITS
from megarl.learner.model import params_dtype
from megarl.learner.modules.lora import merged
from megarl.learner.weights import WeightStream
from megarl.models.family import Architecture
from megarl.models.storage.hugging_face import HuggingFaceFiles
from megarl.runtime.cgroups import memory_left
from megarl.runtime.files import sha256
from megarl.runtime.versions import package_versions
from megarl.types import UserError

PROBE_TOKENS = 64
SIGNATURE = r'\{\s*"precision": "\w+",\s*"(source|tensors_equal_bit_for_bit)"'  # how a certificate begins


def certificate(
    model: Any,
    arch: Architecture,
    precision: Precision,
    hf_folder: Path,
    written: Path,
    mesh: Mesh,
    of_checkpoint: dict[str, str] | None = None,
    carried: int = 0,
) -> str:
    """Return the certificate, as JSON, of a conversion to `precision` whose output lies in the folder `written`.

    Either `hf_folder` is the source, and the model was read back from the output. Or `hf_folder` is the output, the
    model holds a checkpoint's unrounded values, and `of_checkpoint` describes that checkpoint. Raises UserError if a
    tensor, or a log-prob of a probe, differs by more than rounding. `carried` is the count of `compare_carried`.
    """
    files, equal, recast, rounded, largest = HuggingFaceFiles(hf_folder), 0, 0, 0, 0.0
    for name, tensor in WeightStream(model, arch, mesh, merged(model)).tensors():
        source, output = (tensor.cpu(), files[name]) if of_checkpoint else (files[name], tensor.cpu())
        if not torch.equal(output, source.to(output.dtype)):
            raise UserError(f"{name} isn't the same on both sides of the conversion; nothing was written")
        if output.dtype == source.dtype:
            equal += 1
        elif error := float((output.to(source.dtype) - source).abs_().max()):
            rounded, largest = rounded + 1, max(largest, error)
        else:
            recast += 1
    found = {
        "precision": precision,
        **(of_checkpoint or {"source": str(hf_folder)}),
        "compared": "each tensor of the output, read back from disk, with the source's, cast to the output's dtype",
        "tensors_equal_bit_for_bit": equal,
        "tensors_equal_in_another_dtype": recast,
        "tensors_rounded": rounded,
        "largest_rounding_error": largest,
        **({"untrained_tensors_equal_bit_for_bit": carried} if carried else {}),
        "logprobs_against_transformers": _compare(model, arch, precision, hf_folder, mesh, bool(of_checkpoint)),
        "sha256": {str(f.relative_to(written)): sha256(f) for f in sorted(written.rglob("*")) if f.is_file()},
        "versions": package_versions(),
    }
    return json.dumps(found, indent=2) + "\n"


def _compare(model: Any, arch: Architecture, precision: Precision, hf_folder: Path, mesh: Mesh, to_hf: bool) -> Any:
    """Compare log-probs with transformers' on a probe, if there is enough memory for transformers to hold the model."""
    count, dtype = sum(param.numel() for param in model.parameters()), params_dtype(precision)
    if count * dtype.itemsize > memory_left():
        return "not compared: the model doesn't fit the memory that is left here"
    probe = torch.randint(arch.vocab_size, (PROBE_TOKENS,), generator=torch.Generator().manual_seed(0))
    ours, own_dtype = read_by_megarl(model, arch, mesh, probe), model.config.params_dtype
    coarser = own_dtype if own_dtype.itemsize < dtype.itemsize else dtype
    limit = LIMITS["fp32" if coarser == torch.float32 else "bf16"]
    (theirs,) = read_by_transformers(hf_folder, dtype, [probe])
    agree = (ours.logprobs - theirs.logprobs).abs().mean() <= limit
    if not agree and dtype != torch.float32 and count * torch.float32.itemsize <= memory_left():
        dtype = torch.float32  # transformers' own bf16 rounding can exceed the limit
        (theirs,) = read_by_transformers(hf_folder, dtype, [probe])
    can_widen = own_dtype != dtype == torch.float32 and not model.config.with_transformer_engine
    if can_widen and not (ours.logprobs - theirs.logprobs).abs().mean() <= limit and 4 * count <= memory_left():
        ours, own_dtype = _read_in_float32(model, arch, mesh, probe), dtype  # rounding can change a token's experts
    difference = (ours.logprobs - theirs.logprobs).abs()
    if not difference.mean() <= limit:
        where, _ = first_parted(ours, theirs, coarser) or ("output layer", 0.0)
        raise UserError(
            f"log-probs differ from those of transformers by {difference.mean():.2g} on average, from the {where} on; "
            "nothing was written"
        )
    by_megarl, by_transformers = ("source", "output") if to_hf else ("output", "source")
    return {
        "compared": f"megarl on the {by_megarl} in {own_dtype}, transformers on the {by_transformers} in {dtype}",
        "tokens": len(difference),
        "mean_difference": float(difference.mean()),
        "largest_difference": float(difference.max()),
    }


def _read_in_float32(model: Any, arch: Architecture, mesh: Mesh, probe: torch.Tensor) -> Reading:
    stored = [(param, param.data) for param in model.parameters()]
    try:
        for param, values in stored:
            param.data = values.float()
        return read_by_megarl(model, arch, mesh, probe)
    finally:
        for param, values in stored:
            param.data = values
