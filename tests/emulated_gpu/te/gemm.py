"""GEMMs, single and grouped (pytorch/csrc/extensions/gemm.cpp, common/gemm/cublaslt_gemm.cu).

In cuBLAS's column-major terms, which TE keeps: D[n, m] = B[n, k] A[m, k]^T, each operand being stored like this or
transposed.
"""

import math

import torch

from emulated_gpu.device import state
from emulated_gpu.te.base import check, empty, run, torch_dtype
from emulated_gpu.te.quantization import copy_of, is_quantized

__all__ = ["generic_gemm", "te_general_grouped_gemm"]


def _shape(x):
    if not is_quantized(x):
        return x.shape
    data = x._rowwise_data if hasattr(x, "_is_2D_scaled") else x._data
    if data is not None:
        return data.shape
    transpose = x._columnwise_data if hasattr(x, "_is_2D_scaled") else x._transpose
    return (*transpose.shape[1:], transpose.size(0))


def _dimensions(a, transa, b, transb):
    """Return m, n, k."""
    (a0, a1), (b0, b1) = ((math.prod(shape[:-1]), shape[-1]) for shape in (_shape(a), _shape(b)))
    (m, k), (n, other) = (a0, a1) if transa else (a1, a0), (b1, b0) if transb else (b0, b1)
    check(k == other, f"invalid matrix dimensions for GEMM: A is {a0}x{a1}, B is {b0}x{b1}")
    return m, n, k


def _check_fp8(a, b, m, n, k):
    check(a, "FP8 GEMM: input A lacks the usage that this layout reads")
    check(b, "FP8 GEMM: input B lacks the usage that this layout reads")
    check(bool(a.block_dims) == bool(b.block_dims), "FP8 GEMM: A and B have incompatible scaling modes")
    check(k % 16 == 0, f"FP8 GEMM: the leading dimension must be a multiple of 16, not {k}")
    check(a.dtype != torch.float8_e5m2 or b.dtype != torch.float8_e5m2, "cuBLAS has no GEMM of E5M2 by E5M2")
    if a.block_dims:
        check(a.block_dims + b.block_dims < 4, "block scaling: there is no GEMM of 2D by 2D blocks")
        check(m % 8 == 0, f"block scaling: the outer dimension of A must be a multiple of 8, not {m}")
        check(b.block_dims == 2 or n % 8 == 0, f"block scaling: the outer dimension of B must be a multiple of 8: {n}")


def _gemm(a, transa, b, transb, out, bias, grad, accumulate):
    """Write the product to `out`. With `grad`, `bias` receives its gradient; else it is added."""
    m, n, k = _dimensions(a, transa, b, transb)
    check(out.numel() == m * n and out.is_contiguous(), f"the GEMM's output must be contiguous and {n}x{m}")
    if not m * n * k:  # an expert without tokens
        if not accumulate:
            out.zero_()
        if grad and bias is not None:
            bias.zero_()
        return
    check(is_quantized(a) == is_quantized(b), "A and B must both be FP8, or neither")
    state.flop += 2 * m * n * k
    if is_quantized(a):
        a, b = copy_of(a, columnwise=not transa), copy_of(b, columnwise=transb)
        _check_fp8(a, b, m, n, k)
        check(not grad or bias is None, "cuBLAS computes no bias gradient in an FP8 GEMM")
        inputs = [a.data, a.scale_inv, b.data, b.scale_inv]

        def operands(*x):
            return a.dequantized(*x[:2]), b.dequantized(*x[2:])
    else:
        check(a.dtype == b.dtype, f"A is {a.dtype}, B is {b.dtype}")
        check(out.dtype in (a.dtype, torch.float32), f"a GEMM of {a.dtype} can't write {out.dtype}")
        inputs = [a.flatten(0, -2), b.flatten(0, -2)]

        def operands(a, b):
            return a if transa else a.t(), b.t() if transb else b

    check(bias is None or bias.shape == ((n,) if grad else (m,)), "the bias doesn't fit the GEMM")

    def compute(added, old, *x):
        a, b = operands(*x)
        product = b @ a.t() + (0 if added is None else added) + (0 if old is None else old.view(n, m))
        return product, b.sum(1)

    run("gemm", [None if grad else bias, out if accumulate else None, *inputs], [out, bias if grad else None], compute)


def generic_gemm(
    a, transa, b, transb, out, quantizer, out_dtype, bias, bias_dtype, gelu, gelu_in, grad, workspace, workspace_size,
    accumulate, use_split_accumulator, *, comm_overlap=None, alpha=1.0, beta=None, **_,
):  # fmt: skip
    check(quantizer is None and not gelu and comm_overlap is None, "fused epilogues and overlap have no stand-in")
    check(alpha == 1 and beta in (None, float(accumulate)), "scaled GEMMs have no stand-in")
    m, n, _ = _dimensions(a, transa, b, transb)
    shape = (n, m) if transb else (*_shape(b)[:-1], m)
    if out is None:
        out = empty(shape, a.dtype if out_dtype is None else torch_dtype(out_dtype))
    check(out.shape == shape, f"GEMM output has invalid dims: expected {shape}, got {tuple(out.shape)}")
    check(out_dtype is None or out.dtype == torch_dtype(out_dtype), f"GEMM output has invalid dtype {out.dtype}")
    bias_grad = empty([n], out.dtype) if grad and bias is not None else None
    _gemm(a, transa, b, transb, out, bias_grad if grad else bias, grad, accumulate)
    return out, bias_grad, None, None


def te_general_grouped_gemm(
    a_list, transa, b_list, transb, outs, out_dtype, m_splits, biases, bias_dtype, single_output, pre_gelu, grad,
    workspaces, workspace_size, accumulate, use_split_accumulator, sm_count,
):  # fmt: skip
    if single_output:
        rows = [_dimensions(a, transa, b, transb)[1] for a, b in zip(a_list, b_list, strict=True)]
        check(sum(rows) == len(outs[0]), f"groups of {rows} rows don't fill an output of {len(outs[0])}")
        outs = outs[0].split(rows)
    for a, b, out, bias in zip(a_list, b_list, outs, biases, strict=True):
        check(out.dtype == torch_dtype(out_dtype), f"grouped GEMM output has invalid dtype {out.dtype}")
        _gemm(a, transa, b, transb, out, bias if bias.numel() else None, grad, accumulate)
    return biases
