"""FP8 casts with per-tensor current scaling and with block scaling (pytorch/csrc/quantizer.cpp, extensions/cast.cpp).

Hopper's FP8 GEMMs read both operands along the inner dimension. So a quantized tensor has up to two copies, as its
quantizer's usage says: row-wise, of the matrix itself, and column-wise, of its transpose.

Without `state.rounds_fp8` the copies hold float32, scaled but not rounded, so that any error that remains is a bug.
"""

import math
from dataclasses import dataclass

import torch
import torch.distributed as dist
import torch.nn.functional as F

from emulated_gpu.device import GPU, state
from emulated_gpu.te.base import check, empty, run, torch_dtype

__all__ = [
    "bgrad_quantize",
    "create_empty_quantized_tensor",
    "fp8_transpose",
    "fused_multi_row_padding",
    "fused_multi_row_unpadding",
    "quantize",
    "split_quantize",
    "swap_first_dims",
]
BLOCK = 128


@dataclass
class Copy:
    """One copy of a quantized tensor, as a matrix whose rows are contiguous."""

    data: torch.Tensor  # u8[rows, columns]
    scale_inv: torch.Tensor
    dtype: torch.dtype
    block_dims: int  # 0: one scale; 1: one for 128 columns of a row; 2: one for 128 x 128

    def dequantized(self, data, scale_inv):
        """Return f32[rows, columns], from the host's views of data and scales."""
        return (data.view(self.dtype).float() if data.dtype is torch.uint8 else data) * self.of_elements(scale_inv)

    def of_elements(self, scales):
        if not self.block_dims:
            return scales
        by_row = scales.t() if self.block_dims == 1 else scales.repeat_interleave(BLOCK, 0)
        return by_row.repeat_interleave(BLOCK, 1)[: self.data.size(0), : self.data.size(1)]


def is_quantized(x):
    return hasattr(x, "_fp8_dtype")


def copy_of(x, columnwise):
    """Return the row-wise or the column-wise copy of a quantized tensor, or None if it has none."""
    if hasattr(x, "_is_2D_scaled"):
        data = x._columnwise_data if columnwise else x._rowwise_data
        scale_inv, block_dims = x._columnwise_scale_inv if columnwise else x._rowwise_scale_inv, 1 + x._is_2D_scaled
    else:
        data = (None if x._transpose_invalid else x._transpose) if columnwise else x._data
        scale_inv, block_dims = x._scale_inv, 0
    if data is None:
        return None
    check(data.is_contiguous() and scale_inv.is_contiguous(), "FP8 data and scales must be contiguous")
    matrix = data.flatten(1) if columnwise else data.flatten(0, -2)
    if block_dims:
        expected = _scale_shape(*matrix.shape, block_dims)
        check(scale_inv.shape == expected, f"block scales of {list(matrix.shape)} must be {expected}")
    return Copy(matrix, scale_inv, torch_dtype(x._fp8_dtype), block_dims)


def _scale_shape(rows, columns, block_dims):
    blocks = math.ceil(columns / BLOCK)
    outer, inner = (blocks, rows) if block_dims == 1 else (math.ceil(rows / BLOCK), blocks)
    return outer, math.ceil(inner / 4) * 4


def _stored_as():
    return torch.uint8 if state.rounds_fp8 else torch.float32


class Formats:
    """Transformer Engine's dtype -> the torch dtype that its Python code reads quantized data as."""

    def __getitem__(self, dtype):
        return torch_dtype(dtype) if state.rounds_fp8 else torch.float32


def _buffers(quantizer, shape):
    """Return attribute -> (shape, dtype) of a quantized tensor's buffers; None for those that it doesn't need."""
    rows, columns = math.prod(shape[:-1]), shape[-1]
    data = (shape, _stored_as()) if quantizer.rowwise_usage else None
    transpose = ((columns, *shape[:-1]), _stored_as()) if quantizer.columnwise_usage else None
    kind = type(quantizer).__name__
    if kind == "Float8CurrentScalingQuantizer":
        return {"_data": data, "_transpose": transpose, "_scale_inv": ((1,), torch.float32)}
    check(kind == "Float8BlockQuantizer", f"{kind} has no stand-in")
    dims = quantizer.block_scaling_dim
    return {
        "_rowwise_data": data,
        "_rowwise_scale_inv": data and (_scale_shape(rows, columns, dims), torch.float32),
        "_columnwise_data": transpose,
        "_columnwise_scale_inv": transpose and (_scale_shape(columns, rows, dims), torch.float32),
    }


def create_empty_quantized_tensor(quantizer, shape, dtype, device=GPU, pin_memory=False):
    from transformer_engine.pytorch import tensor as classes

    made = {name: spec and empty(*spec) for name, spec in _buffers(quantizer, tuple(shape)).items()}
    given = {"fp8_dtype": quantizer.dtype, "quantizer": quantizer}
    if "_data" in made:
        given |= {"data": made["_data"], "data_transpose": made["_transpose"], "fp8_scale_inv": made["_scale_inv"]}
        tensor, storage = classes.Float8Tensor, classes.Float8TensorStorage
    else:
        given |= {name[1:]: buffer for name, buffer in made.items()}
        given["is_2D_scaled"] = quantizer.block_scaling_dim == 2
        tensor, storage = classes.Float8BlockwiseQTensor, classes.Float8BlockwiseQTensorStorage
    if quantizer.internal:
        return storage(fake_dtype=dtype, **given)
    return tensor(shape=shape, dtype=dtype, device=device, **given)


def quantize(x, quantizer, out=None, noop_flag=None):
    if quantizer is None:
        return x
    check(noop_flag is None, "CUDA graphs have no stand-in")
    if out is None:
        out = create_empty_quantized_tensor(quantizer, x.shape, x.dtype)
    for name, spec in _buffers(quantizer, tuple(x.shape)).items():
        held = getattr(out, name)
        check(not spec or held is None or held.shape == spec[0], f"{name} doesn't fit a tensor of {list(x.shape)}")
        setattr(out, name, spec and (empty(*spec) if held is None else held))
    matrix, amax = x.flatten(0, -2), None
    if hasattr(out, "_transpose"):
        out._transpose_invalid = out._transpose is None
        (amax,) = run("amax", [x], [empty([1], torch.float32)], lambda x: [x.abs().max() if x.numel() else x.sum()])
        if quantizer.with_amax_reduction:
            dist.all_reduce(amax, dist.ReduceOp.MAX, quantizer.amax_reduction_group)
    for columnwise in (False, True):
        if copy := copy_of(out, columnwise):
            _cast(matrix.t() if columnwise else matrix, amax, copy, quantizer)
    return out


def _cast(matrix, amax, copy, quantizer):
    def compute(matrix, amax):
        if copy.block_dims:
            amax = _block_amax(matrix, copy)
        limit = torch.finfo(copy.dtype).max
        amax = amax.clamp(min=quantizer.amax_epsilon)
        scale = torch.where(amax > 0, limit / amax, 1).clamp(max=torch.finfo(torch.float32).max)
        if quantizer.force_pow_2_scales:
            scale = scale.log2().floor().exp2()
        data = (matrix * copy.of_elements(scale)).clamp(-limit, limit)
        return data.to(copy.dtype).view(torch.uint8) if state.rounds_fp8 else data, 1 / scale

    run("quantize", [matrix, amax], [copy.data, copy.scale_inv], compute)


def _block_amax(matrix, copy):
    """Return the largest magnitude of each block, laid out and padded as the scales."""
    outer, inner = copy.scale_inv.shape
    rows, blocks = (inner, outer) if copy.block_dims == 1 else (outer * BLOCK, inner)
    padded = F.pad(matrix.abs(), (0, blocks * BLOCK - matrix.size(1), 0, rows - matrix.size(0)))
    amax = padded.view(rows, blocks, BLOCK).amax(-1)
    return amax.t() if copy.block_dims == 1 else amax.view(outer, BLOCK, inner).amax(1)


def split_quantize(x, sizes, quantizers, disable_bulk_allocation=False):
    check(len(sizes) == len(quantizers), f"expected {len(sizes)} quantizers, got {len(quantizers)}")
    check(sum(sizes) <= len(x), f"can't split {len(x)} rows into {sizes}")
    return [quantize(part, quantizer) for part, quantizer in zip(x[: sum(sizes)].split(sizes), quantizers, strict=True)]


def bgrad_quantize(x, quantizer):
    (bias_grad,) = run("bgrad", [x], [empty(x.shape[-1:], x.dtype)], lambda x: [x.flatten(0, -2).sum(0)])
    return bias_grad, quantize(x, quantizer)


def fp8_transpose(x, dtype, out=None):
    check(x.dtype is _stored_as(), "FP8 data must be bytes")
    out = empty((x.size(-1), *x.shape[:-1]), x.dtype) if out is None else out
    return run("transpose", [x], [out], lambda x: [x.movedim(-1, 0)])[0]


def swap_first_dims(x, out=None):
    out = empty((x.size(1), x.size(0), *x.shape[2:]), x.dtype) if out is None else out
    check(x.dim() >= 2 and out.shape == x.transpose(0, 1).shape and out.dtype == x.dtype, "out doesn't fit x")
    return run("transpose", [x], [out], lambda x: [x.transpose(0, 1)])[0]


def fused_multi_row_padding(x, out, rows, new_rows):
    """Give each group of rows a new length: padded with zeros, or cut."""
    check(len(rows) == len(new_rows), "both lists of rows must be equally long")
    check(x.dim() == out.dim() == 2 and x.size(1) == out.size(1), "input and output must be matrices of one width")
    check(x.is_contiguous() and out.is_contiguous() and x.dtype == out.dtype, "they must be contiguous, of one dtype")
    check(sum(rows) == len(x) and sum(new_rows) == len(out), "the lists of rows must cover input and output")

    def compute(x):
        parts = zip(x.split(rows), new_rows, strict=True)
        return [torch.cat([F.pad(part[:new], (0, 0, 0, max(new - len(part), 0))) for part, new in parts])]

    run("padding", [x], [out], compute)


fused_multi_row_unpadding = fused_multi_row_padding
