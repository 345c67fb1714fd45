"""Sparse attention in torch and in Triton against a dense mask in float64, and the rounding to NVFP4."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode

from megarl.ops import sparse_attention, sparse_kernels
from megarl.ops.nvfp4 import round_to_nvfp4

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
SCALE = 0.3


def inputs_of(counts, tokens, heads, groups, dim, dtype=torch.float32):
    torch.manual_seed(0)
    counts = torch.tensor(counts, dtype=torch.int32)
    listed = torch.rand(len(counts), tokens).argsort()[:, : counts.max()].int().contiguous()
    listed[torch.arange(listed.size(1)) >= counts[:, None]] = 10**9  # which nothing may read
    query, grad = torch.randn(2, len(counts), heads, dim, dtype=dtype)
    key, value = torch.randn(2, tokens, groups, dim, dtype=dtype)
    return query, key, value, listed, counts, grad


def under_a_mask(query, key, value, listed, counts, grad):
    leaves = [x.double().requires_grad_() for x in (query, key, value)]
    is_seen = torch.zeros(len(query), len(key), dtype=torch.bool)
    for row, count in enumerate(counts):
        is_seen[row, listed[row, :count]] = True
    by_head = (x.transpose(0, 1) for x in leaves)
    output = torch.nn.functional.scaled_dot_product_attention(*by_head, is_seen, scale=SCALE, enable_gqa=True)
    return output.transpose(0, 1), *torch.autograd.grad(output.transpose(0, 1), leaves, grad.double())


@pytest.mark.parametrize("functions", [sparse_attention, sparse_kernels], ids=["torch", "triton"])
@pytest.mark.parametrize(("heads", "groups", "dim"), [(4, 2, 32), (3, 1, 24)])
def test_output_and_gradients_are_those_of_a_dense_mask(functions, heads, groups, dim, monkeypatch):
    monkeypatch.setattr(sparse_attention, "GATHERED", 20_000)  # several tiles
    given = inputs_of([1, 2, 16, 17, 64, 65, 131], 140, heads, groups, dim)
    *inputs, grad = (x.to(DEVICE) for x in given)
    output, normaliser = functions.attend(*inputs, SCALE)
    computed = output, *functions.attend_backward(*inputs, SCALE, output, normaliser, grad)
    for ours, exact in zip(computed, under_a_mask(*given), strict=True):
        assert (ours.cpu() - exact).abs().max() < (1e-5 if DEVICE == "cpu" else 1e-2)  # a GPU multiplies in TF32


def test_operations_and_saved_memory_are_linear_in_the_tokens():
    def cost(tokens):
        query, key, value, listed, counts, grad = inputs_of([11] * tokens, tokens, 4, 2, 16)
        leaves, saved = [x.requires_grad_() for x in (query, key, value)], []
        keeping = torch.autograd.graph.saved_tensors_hooks(lambda x: saved.append(x.nbytes) or x, lambda x: x)
        with FlopCounterMode(display=False) as counter, keeping:
            sparse_attention.sparse_attention(*leaves, listed, counts, SCALE).backward(grad)
        return counter.get_total_flops(), sum(saved)

    short, long = cost(64), cost(512)
    assert min(short) > 0 and long == (8 * short[0], 8 * short[1])


def test_nvfp4_rounds_to_the_nearest_value_and_ties_to_the_even_one():
    ties = torch.tensor([6, 0.25, 0.75, 1.25, 1.75, 2.5, 3.5, 5, -6, -0.25, -0.75, -1.25, -1.75, -2.5, -3.5, -5])
    assert round_to_nvfp4(ties * 1.5).div(1.5).tolist() == [6, 0, 1, 1, 2, 2, 4, 4, -6, 0, -1, -1, -2, -2, -4, -4]
    torch.manual_seed(0)
    blocks = torch.randn(400, 16) * torch.logspace(-4, 4, 400)[:, None]  # beyond both ends of the scales
    scales = (blocks.abs().amax(1, keepdim=True) / 6).clamp(2**-9, 448).to(torch.float8_e4m3fn).double()
    grid = scales * torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6])
    nearest = grid.gather(1, (blocks.abs()[..., None] - grid[:, None]).abs().argmin(-1)) * blocks.sign()
    rounded = round_to_nvfp4(blocks.view(100, 64).requires_grad_())
    assert torch.equal(rounded.double().view(400, 16), nearest) and torch.equal(rounded.bfloat16().float(), rounded)
    assert round_to_nvfp4(torch.tensor([torch.inf] + [1.0] * 15)).isnan().all()


COMPILE = """
import compile_kernels, torch, triton
from megarl.ops import sparse_kernels as k
triton.runtime.driver.set_active(compile_kernels._Driver())
b, f, i = (compile_kernels.Pointer(dtype, 0) for dtype in (torch.bfloat16, torch.float32, torch.int32))
sizes = k.sizes(torch.empty(1, 16, 256), torch.empty(1, 2, 256))
for kernel, more, options in ((k.attend_kernel, (), k.FORWARD), (k.attend_backward_kernel, (b, b, f, f), k.BACKWARD)):
    compiled = kernel.warmup(b, b, b, i, i, b, f, *more, 0.0625, 2051, grid=(1,), **sizes, **options)
    assert not (problem := compile_kernels.measure(compiled).problem), problem
"""


@pytest.mark.full
@pytest.mark.processes
@pytest.mark.fresh
def test_the_kernels_compile_for_an_h100_at_the_published_sizes_without_spills():
    variables = {name: value for name, value in os.environ.items() if name != "TRITON_INTERPRET"}
    tools = Path(__file__).parents[2] / "tools"
    done = subprocess.run([sys.executable, "-c", COMPILE], cwd=tools, env=variables, capture_output=True, text=True)
    assert not done.returncode, done.stderr
