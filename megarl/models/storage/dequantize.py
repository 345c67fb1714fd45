"""Write an FP8 or MXFP4 checkpoint in bf16. Memory holds one output file and one tensor, whatever the model's size."""

import math
import re
import shutil
from collections.abc import Callable, Iterator
from functools import partial
from itertools import product
from pathlib import Path

import torch
from safetensors import SafetensorError
from torch import Tensor

from megarl.models.storage.hugging_face import copy_model_files, edit_config, name_dtype, save_weights
from megarl.models.storage.quantization import FP8, Block, Quantization, quantization_of, without_quantization
from megarl.models.storage.weight_files import Stored, listed, stored_tensors
from megarl.runtime.files import NotWritten, refusal, refuse_broken_links
from megarl.runtime.storage.outputs import check_new_folder, new_folder
from megarl.types import UserError

FLOATS = {"F64": 8, "F32": 4, "F16": 2, "BF16": 2}  # bytes
E2M1 = (0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0)  # by the three lower bits; the fourth is the sign
ROWS = 4096  # of a matrix, computed in float32 at a time
_OF_ACTIVATIONS = re.compile(r"[._](input|output|activation)_(scale|zero_point)$|\.(q|k|v|kv|prob)_scale$")
_OF_WEIGHTS = re.compile(r"\.weight_\w+$|_proj_(scale|scale_inv|scales|blocks)$")

Plan = dict[str, tuple[int, Callable[[], Tensor]]]  # name of a tensor to write -> its bytes, and how to compute it


def dequantize(source: Path, out: Path) -> str:
    """Write `source` to the new or empty folder `out`, and return a line that says what was written.

    Tensors that aren't quantized stay as they are. Raises UserError, or NotWritten if the system refuses the output.
    """
    check_new_folder(out)
    if not (source / "config.json").is_file():
        raise UserError(f"{source} has no config.json; expected a Hugging Face model folder")
    refuse_broken_links(source)
    try:
        quantization = quantization_of(source)
        plan, converted = _plan(source, quantization)
        size = sum(size for size, _ in plan.values())
        with new_folder(out) as new:
            if size > (free := shutil.disk_usage(new).free):
                raise NotWritten(f"{out} needs {size >> 20:,} MiB, and its disk has {free >> 20:,} left; make room")
            copy_model_files(source, new)
            edit_config(new, without_quantization)
            name_dtype(new, torch.bfloat16)
            save_weights(new, ((name, compute()) for name, (_, compute) in plan.items()))
    except UserError as error:
        raise UserError(str(error).replace("model.path=", "")) from None  # this command has no such setting
    except (OSError, SafetensorError) as error:
        raise NotWritten(refusal(error, out) or f"{out} can't be written: {error}") from None
    name = quantization.name if quantization else "FP8 without scales"
    return f"{out}: {converted} tensors from {name} to bf16, {len(plan) - converted} copied, {size:,} bytes"


def _plan(source: Path, quantization: Quantization | None) -> tuple[Plan, int]:
    """Return what to write, layer by layer, and how many tensors are dequantized. Checks all names and shapes."""
    left = {stored.name: stored for stored in stored_tensors(source).values()}
    try:
        if quantization is None:
            plan = dict(_unscaled(left))
        else:
            plan = dict(_mxfp4(left) if quantization.name == "MXFP4" else _fp8(left, quantization.blocks))
    except UserError as error:
        raise UserError(f"{source}: {error}") from None
    converted = len(plan)
    left = {name: stored for name, stored in left.items() if not _OF_ACTIVATIONS.search(name)}
    if odd := [name for name in left if _dtype(left[name]) not in FLOATS or _OF_WEIGHTS.search(name) or name in plan]:
        raise UserError(
            f"{source} has tensors that don't fit its quantization_config: {listed(odd)}"
            if quantization
            else f"{source} has quantized tensors ({listed(odd)}), but no quantization_config; restore that key of "
            "config.json, or use the unquantized model"
        )
    if not converted and quantization is None:
        raise UserError(f"{source} is not quantized: it has no quantization_config and no FP8 tensor; use it as it is")
    if not converted and quantization:
        raise UserError(f"{source} holds no {quantization.name} tensor; remove quantization_config from config.json")
    plan |= {name: (math.prod(_shape(one)) * FLOATS[_dtype(one)], one.read) for name, one in left.items()}
    return {name: plan[name] for name in sorted(plan, key=_by_layer)}, converted


def _fp8(left: dict[str, Stored], blocks: tuple[Block, ...]) -> Iterator[tuple[str, tuple[int, Callable[[], Tensor]]]]:
    """Take the FP8 weights and their scales out of `left`."""
    for name in [name for name, stored in left.items() if _dtype(stored) in FP8]:
        weight = left.pop(name)
        # Both are factors: weight_scale_inv is the inverse of what the weights were multiplied by.
        named = [name + suffix for suffix in ("_scale_inv", "_scale") if name + suffix in left]
        if len(named) != 1:
            raise UserError(f"{name} is FP8, and needs one of {name}_scale_inv and {name}_scale")
        scale, shape = left.pop(named[0]), _shape(weight)
        if _dtype(scale) not in (*FLOATS, "F8_E8M0"):
            raise UserError(f"{scale.name} is stored as {_dtype(scale)}, expected a floating-point type")
        if (zero := left.get(f"{name}_zero_point")) and not zero.read().float().any():
            del left[zero.name]
        block = next((block for block in blocks if len(shape) > 1 and _fits(_shape(scale), shape, block)), None)
        if block is None:
            raise UserError(
                f"{scale.name} has shape {_shape(scale)}, which doesn't fit its weight's, {shape}, and the "
                "quantization_config"
            )
        yield name, (2 * math.prod(shape), partial(_checked, name, from_fp8, weight, scale, block=block))


def _unscaled(left: dict[str, Stored]) -> Iterator[tuple[str, tuple[int, Callable[[], Tensor]]]]:
    """Take the FP8 weights out of `left`. Without a quantization_config, transformers casts them too."""
    for name in [name for name, stored in left.items() if _dtype(stored) in FP8]:
        weight = left.pop(name)
        yield name, (2 * math.prod(_shape(weight)), partial(_checked, name, Tensor.bfloat16, weight))


def _mxfp4(left: dict[str, Stored]) -> Iterator[tuple[str, tuple[int, Callable[[], Tensor]]]]:
    """Take the experts' packed weights and their scales out of `left`."""
    for name in [name.removesuffix("_blocks") for name in left if name.endswith("_blocks")]:
        packed, scale = left.pop(f"{name}_blocks"), left.pop(f"{name}_scales", None)
        if scale is None:
            raise UserError(f"{packed.name} needs {name}_scales")
        if (
            {_dtype(packed), _dtype(scale)} != {"U8"}
            or len(_shape(scale)) != 3
            or _shape(packed) != [*_shape(scale), 16]
        ):
            raise UserError(f"{packed.name} and {scale.name} are not U8[experts, outputs, blocks, 16] and its scales")
        yield name, (4 * math.prod(_shape(packed)), partial(_checked, name, from_mxfp4, packed, scale))


def from_fp8(weight: Tensor, scale: Tensor, block: Block) -> Tensor:
    """Return bf16[..., R, C]: each weight times the scale of its block. The last blocks may be partial."""
    *stacked, rows, columns = weight.shape
    height, width = block[0] or rows, block[1] or columns
    scale = scale.float().reshape(_grid(list(weight.shape), block))
    of_row, of_column = torch.arange(rows) // height, torch.arange(columns) // width
    result = torch.empty(weight.shape, dtype=torch.bfloat16)
    for matrix in product(*map(range, stacked)):
        for part in (slice(start, start + ROWS) for start in range(0, rows, ROWS)):
            result[matrix][part] = weight[matrix][part].float() * scale[matrix][of_row[part]][:, of_column]
    return result


def from_mxfp4(packed: Tensor, scale: Tensor) -> Tensor:
    """Return bf16[experts, inputs, outputs] from u8[experts, outputs, inputs / 32, 16] and the blocks' E8M0 scales.

    A byte holds two E2M1 numbers, the first in its lower half (OCP Microscaling Formats 1.0).
    """
    values = torch.tensor([*E2M1, *(-value for value in E2M1)])
    pairs = torch.cartesian_prod(values, values).flip(1)  # f32[256, 2], by byte
    experts, outputs, blocks, _ = packed.shape
    result = torch.empty(experts, 32 * blocks, outputs, dtype=torch.bfloat16)
    for expert in range(experts):
        factors = scale[expert].view(torch.float8_e8m0fnu).float()
        result[expert] = (pairs[packed[expert].int()] * factors[..., None, None]).flatten(1).t()
    return result


def _checked(name: str, compute: Callable[..., Tensor], *inputs: Stored, **more: Block) -> Tensor:
    result = compute(*(stored.read() for stored in inputs), **more)
    if not all(extreme.isfinite() for extreme in result.aminmax()):
        files = " or ".join(sorted({stored.file for stored in inputs}))
        raise UserError(f"{name} dequantizes to NaN or Inf; {files} is damaged, fetch it again")
    return result


def _grid(shape: list[int], block: Block) -> list[int]:
    """Return the shape of a weight's scales."""
    return [*shape[:-2], *(-(-size // length) if length else 1 for size, length in zip(shape[-2:], block, strict=True))]


def _fits(scales: list[int], shape: list[int], block: Block) -> bool:
    """Scales per tensor or per channel may leave out their last dimensions, of size 1."""
    grid = _grid(shape, block)
    return scales == grid or (not block[1] and scales + [1] * (len(grid) - len(scales)) == grid)


def _by_layer(name: str) -> str:
    return re.sub(r"\d+", lambda number: number[0].zfill(6), name)


def _shape(stored: Stored) -> list[int]:
    return stored.view.get_shape()


def _dtype(stored: Stored) -> str:
    return stored.view.get_dtype()
