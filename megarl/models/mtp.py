"""A checkpoint's multi-token prediction (MTP) head, with which engines draft tokens. It is frozen.

It is one more decoder layer, whose input joins the last hidden state with the next token's embedding. Its embedding and
output layer are the policy's: the copies that some checkpoints hold are not read.
"""

import math
from dataclasses import replace
from functools import cache
from pathlib import Path

from megarl.models.families.qwen3_5 import Qwen3_5
from megarl.models.family import architecture, read_hf_config
from megarl.models.layouts import Shape
from megarl.models.storage.hugging_face import StoredTensors
from megarl.models.storage.weight_files import listed, stored_tensors
from megarl.models.weights import Manifest
from megarl.types import UserError

KEY = "rollout.speculative_tokens"


@cache
def has_head(folder: str) -> bool:
    """Fine-tuned checkpoints often keep the head in config.json, but not in their weight files."""
    try:
        names = head_shapes(folder).keys()
    except UserError:
        return False
    return not any(Path(folder).glob("*.safetensors")) or bool(names & stored_tensors(Path(folder)).keys())


def head_shapes(folder: str | Path) -> dict[str, Shape]:
    """Return the head's tensors by config.json, under their published names. Raises UserError without one."""
    hf_config = read_hf_config(folder, dequantized=True)
    arch = architecture(hf_config)
    if arch.ngrams:
        raise UserError(f"{KEY}: Qwen4's MTP head isn't supported; use 0")
    if isinstance(arch, Qwen3_5):
        count, arch = getattr(hf_config, "mtp_num_hidden_layers", 1), replace(arch, linear=(False,) * arch.num_layers)
        head, layer, joining = "mtp.", "mtp.layers.0.", "fc"
        norms = "pre_fc_norm_embedding", "pre_fc_norm_hidden", "norm"
    else:
        count, joining, norms = arch.draft_layers, "eh_proj", ("enorm", "hnorm", "shared_head.norm")
        head = layer = f"model.layers.{arch.num_layers}."
    if count != 1:
        raise UserError(f"{KEY} needs an MTP head of one layer, but model.path={folder} has {count or 'none'}; use 0")
    rows, hidden = arch.layer_weights(arch.num_layers - 1, fused_norms=False), arch.hidden_size
    shapes = {layer + name: shape for row in rows for name, shape in zip(row.hf, row.shapes, strict=True)}
    shapes |= {f"{head}{norm}.weight": (hidden,) for norm in norms}
    return shapes | {f"{head}{joining}.weight": (hidden, 2 * hidden)}


@cache
def head_parameters(folder: str | Path) -> int:
    return sum(map(math.prod, head_shapes(folder).values()))


def head_tensors(folder: str | Path) -> StoredTensors:
    return StoredTensors(stored_tensors(Path(folder)))


def check_head(folder: str | Path, weights: bool) -> None:
    """Raises UserError unless config.json describes a head and, with `weights`, the folder's files hold it."""
    shapes = head_shapes(folder)
    if weights and (wrong := head_tensors(folder).unlike(shapes)):
        raise UserError(
            f"{KEY}: model.path={folder} lacks its MTP head's {listed(wrong)}, or has other shapes or types; use the "
            f"whole published checkpoint, or {KEY}=0"
        )


def with_head(tensors: Manifest, folder: str | Path) -> Manifest:
    shapes = head_shapes(folder)
    return replace(tensors, shapes=tensors.shapes | shapes, mtp=tuple(shapes), folder=str(folder))
