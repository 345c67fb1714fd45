"""Prints the relative errors of flash-linear-attention's Mamba kernels, in Triton's interpreter: mamba_kernels.py DTYPE

ops/mamba.py calls them as on a GPU, and its own code in float32 is the reference.
"""

import json
import sys
from contextlib import nullcontext
from types import SimpleNamespace

import torch
from triton.runtime import driver

from megarl.ops import mamba

ENDS = torch.tensor([0, 5, 75, 139], dtype=torch.int32)  # below, above and at the kernels' chunk of 64 tokens
HEADS, HEAD_DIM, STATE, WIDTH = 2, 64, 128, 4  # the last three as in Nemotron 3


def as_on_an_h100():
    """Answer what fla asks of the driver. Autotuning takes its first config."""
    from triton.runtime.autotuner import Autotuner

    utils = SimpleNamespace(get_device_properties=lambda _: {"max_shared_mem": 232448, "multiprocessor_count": 132})
    target = SimpleNamespace(backend="cpu", arch=90, warp_size=32)
    driver.set_active(SimpleNamespace(get_current_target=lambda: target, utils=utils))
    Autotuner.run = lambda tuner, *args, **kwargs: tuner.fn.run(*args, **kwargs, **tuner.configs[0].all_kwargs())
    torch.cpu.device = lambda _: nullcontext()


def results(function, inputs, dtype):
    """Return the output and each input's gradient. Inputs in float64 stand for those that stay in float32."""
    inputs = [x.to(torch.float32 if x.dtype is torch.float64 else dtype).clone().requires_grad_() for x in inputs]
    output = function(*inputs, SimpleNamespace(cu_seqlens_q=ENDS, ends=ENDS))
    grad = torch.randn(output.shape, generator=torch.Generator().manual_seed(1)).half().to(dtype)
    return [x.detach().float() for x in (output, *torch.autograd.grad(output, inputs, grad))]


def main(dtype):
    as_on_an_h100()
    assert mamba.has_kernels(), "flash-linear-attention doesn't import"
    torch.manual_seed(0)
    tokens, channels = int(ENDS[-1]), HEADS * HEAD_DIM
    steps, rates = 0.1 * torch.rand(1, tokens, HEADS).double(), -torch.tensor([0.2, 2.0]).double()
    b, c = torch.randn(2, 1, tokens, 1, STATE).half()
    cases = {
        mamba.convolve: [
            torch.randn(shape).half() for shape in ((1, tokens, channels), (channels, WIDTH), (channels,))
        ],
        mamba.scan: [torch.randn(1, tokens, HEADS, HEAD_DIM).half(), steps, rates, b, c],
    }
    expected = {function: results(function, inputs, torch.float32) for function, inputs in cases.items()}
    mamba._kernels_for = lambda _: mamba._kernels()
    errors = {}
    for function, inputs in cases.items():
        found = results(function, inputs, dtype)
        pairs = zip(found, expected[function], strict=True)
        errors[function.__name__] = [float((x - exact).norm() / exact.norm()) for x, exact in pairs]
    print(json.dumps(errors))


if __name__ == "__main__":
    main(getattr(torch, sys.argv[1]))
