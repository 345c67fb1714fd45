"""Prints relative errors of flash-linear-attention's kernels, in Triton's interpreter: mamba_kernels.py DTYPE LAYOUT

ops/mamba.py calls them as on a GPU, and its own code in float32 is the reference. On a tree, the delta rule joins them.
"""

import importlib
import json
import sys
from contextlib import nullcontext
from types import SimpleNamespace

import torch
import triton.language as tl
from triton.runtime import driver

from megarl.batches import recurrent_paths
from megarl.ops import delta_rule, mamba
from megarl.ops.recurrent_tree import run_recurrent

ENDS = torch.tensor([0, 5, 75, 139, 141, 142], dtype=torch.int32)  # below, above and at the kernels' chunk of 64 tokens
# On a tree, the second segment repeats the first, and hands its state over within a chunk.
PREFIXES = {"packed": None, "tree": torch.tensor([-1, 0, 1, 1, 0])}
HEADS, HEAD_DIM, STATE, WIDTH = 2, 64, 128, 4  # the last three as in Nemotron 3


def as_on_an_h100():
    """Answer what fla asks of the driver. Autotuning takes its first config."""
    from triton.runtime.autotuner import Autotuner

    utils = SimpleNamespace(get_device_properties=lambda _: {"max_shared_mem": 232448, "multiprocessor_count": 132})
    target = SimpleNamespace(backend="cpu", arch=90, warp_size=32)
    driver.set_active(SimpleNamespace(get_current_target=lambda: target, utils=utils))
    Autotuner.run = lambda tuner, *args, **kwargs: tuner.fn.run(*args, **kwargs, **tuner.configs[0].all_kwargs())
    torch.cpu.device = lambda _: nullcontext()
    # In a compiled kernel, a loop's counter is a tensor.
    states = importlib.import_module("fla.ops.common.chunk_delta_h")
    states.range = lambda *bounds: (tl.full((), counter, tl.int32) for counter in range(*bounds))


def gated_delta_rule(*arguments):
    *streams, packed = arguments
    return run_recurrent(gated_delta_rule.kernel, packed, streams)


def results(function, inputs, dtype, layout):
    """Return the output and each input's gradient. Inputs in float64 stand for those that stay in float32."""
    from megarl.learner.modules.packed import PackedSequences  # Megatron imports fla, which needs as_on_an_h100

    inputs = [x.to(torch.float32 if x.dtype is torch.float64 else dtype).clone().requires_grad_() for x in inputs]
    output = function(*inputs, PackedSequences.of(ENDS, PREFIXES[layout], torch.device("cpu")))
    grad = torch.randn(output.shape, generator=torch.Generator().manual_seed(1)).half().to(dtype)
    return [x.detach().float() for x in (output, *torch.autograd.grad(output, inputs, grad))]


def main(dtype, layout):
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
    if layout == "tree":
        recurrent_paths.HANDOVER_TOKENS = 32
        query, key = delta_rule.l2norm(torch.randn(2, 1, tokens, HEADS, STATE)).half()
        value, beta = torch.randn(1, tokens, HEADS, HEAD_DIM).half(), torch.rand(1, tokens, HEADS).half()
        cases[gated_delta_rule] = [query, key, value, steps * rates, beta]
    gated_delta_rule.kernel = delta_rule.chunk_gated_delta_rule
    expected = {function: results(function, inputs, torch.float32, layout) for function, inputs in cases.items()}
    mamba._kernels_for = lambda _: mamba._kernels()
    gated_delta_rule.kernel = importlib.import_module("fla.ops.gated_delta_rule").chunk_gated_delta_rule
    errors = {}
    for function, inputs in cases.items():
        found = results(function, inputs, dtype, layout)
        pairs = zip(found, expected[function], strict=True)
        errors[function.__name__] = [float((x - exact).norm() / exact.norm()) for x, exact in pairs]
    print(json.dumps(errors))


if __name__ == "__main__":
    main(getattr(torch, sys.argv[1]), sys.argv[2])
