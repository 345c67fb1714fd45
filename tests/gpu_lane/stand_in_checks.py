"""Run on the emulated GPU by test_stand_ins.py: the stand-ins refuse what the real kernels would."""

import pytest
import torch
import transformer_engine.pytorch as te
import transformer_engine_torch as tex
from emulated_gpu.device import state
from emulated_gpu.te.base import KernelError
from transformer_engine.pytorch.cpp_extensions import general_gemm


def matrix(rows, columns, dtype=torch.bfloat16):
    return torch.randn(rows, columns, generator=torch.Generator().manual_seed(rows)).to("cuda", dtype)


def in_blocks(x, dims=1, columnwise=True):
    return te.Float8BlockQuantizer(te.DType.kFloat8E4M3, rowwise=True, columnwise=columnwise, block_scaling_dim=dims)(x)


def per_tensor(x):
    return te.Float8CurrentScalingQuantizer(te.DType.kFloat8E4M3, "cuda")(x)


def gemm(a, b, layout="TN"):
    return general_gemm(a, b, torch.bfloat16, layout=layout)[0]


weight, x = matrix(160, 272), matrix(24, 272)
# Transformer Engine's own Python dequantization reads the stand-in's layout of data and scales.
for dims in (1, 2):
    restored = in_blocks(weight, dims).dequantize().float()
    assert (restored - weight).norm() / weight.float().norm() < 0.04
exact = x.float() @ weight.float().t()
for product in (gemm(in_blocks(weight, 2), in_blocks(x)), gemm(per_tensor(weight), per_tensor(x))):
    assert 0.01 < (product - exact).norm() / exact.norm() < 0.06

REFUSED = {
    "multiple of 16": lambda: gemm(per_tensor(x), per_tensor(matrix(24, 160)), "NT"),
    "outer dimension of B": lambda: gemm(in_blocks(weight, 2), in_blocks(matrix(20, 272))),
    "2D by 2D": lambda: gemm(in_blocks(weight, 2), in_blocks(x, 2)),
    "lacks the usage": lambda: gemm(in_blocks(weight, 2, columnwise=False), in_blocks(matrix(24, 160)), "NN"),
    "incompatible scaling": lambda: gemm(in_blocks(weight, 2), per_tensor(x)),
    "B is torch.float32": lambda: gemm(weight, x.float()),
    "invalid matrix dimensions": lambda: gemm(weight, matrix(24, 160)),
    "one dtype": lambda: tex.multi_tensor_l2norm(1, None, [[x, x.float()]]),
    "gamma must have": lambda: tex.rmsnorm_fwd(x, x[0, :8], 1e-5, None, None, tex.DType.kBFloat16, 0, False),
}
for message, launch in REFUSED.items():
    with pytest.raises(KernelError, match=message):
        launch()
with pytest.raises(RuntimeError, match="expected all tensors on cuda:0"):
    x + x.cpu()
assert torch.empty(4, device="cuda").isnan().all(), "new memory must be poisoned"

state.reset()
torch.ones(4).pin_memory().to("cuda", non_blocking=True)
assert not state.syncs
torch.ones(4).to("cuda", non_blocking=True).sum().item()
assert state.syncs.total() == 2
print("all refused")
