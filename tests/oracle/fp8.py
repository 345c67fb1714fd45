"""transformers with the operands of its layers' GEMMs rounded to FP8: how large the error of FP8 itself is."""

import re
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

from oracle.network import Weights

E4M3, E5M2 = torch.float8_e4m3fn, torch.float8_e5m2
WHOLE = 2**31  # as a side of a block
UNROUNDED = re.compile(r"\.(gate|router|router\.proj|shared_expert_gate|conv1d)\.weight$|bias$|hyper_conn|\.ple\.")


class Scheme(NamedTuple):
    """The rows and columns that share a scale. A GEMM sums over the columns of both operands."""

    inputs: tuple[int, int]
    weights: tuple[int, int]
    of_gradients: torch.dtype = E4M3


PER_TENSOR, PER_BLOCK = ((WHOLE, WHOLE),) * 2, ((1, 128), (128, 128))
SCHEMES = {  # by learner.fp8_recipe and rollout.quantization
    "tensorwise": Scheme(*PER_TENSOR, E5M2),
    "blockwise": Scheme(*PER_BLOCK),
    "fp8_per_tensor": Scheme(*PER_TENSOR),
    "fp8_per_channel": Scheme((1, WHOLE), (1, WHOLE)),
    "fp8_per_block": Scheme(*PER_BLOCK),
}


def rounded(matrix: Tensor, block: tuple[int, int], dtype: torch.dtype = E4M3) -> Tensor:
    if not matrix.numel():
        return matrix
    (rows, columns), (height, width) = matrix.shape, map(min, block, matrix.shape, strict=False)
    blocks = (
        F.pad(matrix, (0, -columns % width, 0, -rows % height)).unflatten(1, (-1, width)).unflatten(0, (-1, height))
    )
    scales = blocks.abs().amax((1, 3), keepdim=True).clamp(min=1e-30) / torch.finfo(dtype).max
    return ((blocks / scales).to(dtype).to(matrix.dtype) * scales).flatten(2).flatten(0, 1)[:rows, :columns]


class _Gemm(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x: Tensor, weight: Tensor, scheme: Scheme) -> Tensor:
        ctx.save_for_backward(x, weight)
        ctx.scheme = scheme
        return rounded(x, scheme.inputs) @ rounded(weight, scheme.weights).T

    @staticmethod
    def backward(ctx, grad: Tensor) -> tuple[Tensor, Tensor, None]:
        (x, weight), (inputs, weights, dtype) = ctx.saved_tensors, ctx.scheme
        of_x = rounded(grad, inputs, dtype) @ rounded(weight.T, weights).T
        return of_x, rounded(grad.T, inputs, dtype) @ rounded(x.T, inputs).T, None


# What engines also keep in bf16: Qwen3.5's gates, and Nemotron's attention, latent projections and Mamba inputs.
UNROUNDED_IN_ENGINES = re.compile(r"in_proj_[ab]\.|shared_expert_gate|mixer\.(in|[qkvo]|fc\d_latent)_proj")


class InFp8(TorchFunctionMode):
    """Rounds the GEMMs with these weights' matrices of decoder layers, routers apart; with `cache`, attention's too."""

    def __init__(self, weights: Weights, scheme: str, cache: bool = False) -> None:
        super().__init__()
        if scheme.startswith("fp8_per"):
            weights = {name: weight for name, weight in weights.items() if not UNROUNDED_IN_ENGINES.search(name)}
        chosen = [w for name, w in weights.items() if "layers." in name and w.dim() > 1 and not UNROUNDED.search(name)]
        self._storages = {weight.untyped_storage().data_ptr() for weight in chosen if scheme != "none"}
        self._scheme, self._cache = SCHEMES.get(scheme), cache

    def __torch_function__(self, function, types, args=(), kwargs=None):
        is_gemm = function.__name__ in ("linear", "matmul")  # by name: the learner wraps torch.matmul on some CPUs
        if is_gemm and self._cache and args[1].dim() == 4:  # with scales of 1
            args = [operand.to(E4M3).to(operand.dtype) for operand in args]
        elif is_gemm and args[1].untyped_storage().data_ptr() in self._storages:
            return self._gemm(function is F.linear, *args)
        return function(*args, **kwargs or {})

    def _gemm(self, is_linear: bool, x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
        product = _Gemm.apply(x.flatten(0, -2), weight if is_linear else weight.T, self._scheme)
        return product.unflatten(0, x.shape[:-1]) + (0 if bias is None else bias)
