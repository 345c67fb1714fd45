"""megarl's Triton kernels on the emulated device.

Their launchers run unchanged. By default a launch is only checked, and ops/reference.py fills in its results, since
Triton's interpreter is slow; inside `interpreted` the kernels themselves compute.
"""

import gc
from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

import numpy as np
import torch

from emulated_gpu.device import access, count_bytes, host, launch, mapped, state, tensors

NAMES = ("logit_stats", "merge_stats", "logit_grad", "policy_epilogue")
MERGED_PROGRAMS = 16  # of Megatron's SwiGLU


class Kernel:
    """In place of a jitted function: kernel[grid](arguments)."""

    interpreted = False

    def __init__(self, name, jitted):
        self.name, self.jitted = name, jitted

    def __getitem__(self, grid):
        return partial(self._launch, grid)

    def _launch(self, grid, *args, **kwargs):
        launch(self.name, args, counted=False)  # `_filled` can tell inputs from results
        if self.interpreted:
            self.jitted[grid](*host(args), **kwargs)


@contextmanager
def interpreted():
    """Run the kernels themselves, in tiles of few rows: the interpreter takes milliseconds for each."""
    from megarl.ops import tuning

    tiles = {"forward": (32, 32), "backward": (64, 32), "loss": (64, 64)}
    with patch.object(Kernel, "interpreted", True), patch.dict(tuning.TILES["NVIDIA H100"], tiles):
        yield


def _filled(launcher, reference, *args, **options):
    results = launcher(*args, **options)
    access(launcher.__name__, torch.cuda.current_device(), [], tensors(results))
    outputs = tensors(results)
    count_bytes(launcher.__name__, [t for t in tensors(args) if all(t is not out for out in outputs)], outputs)
    if state.values and not Kernel.interpreted:
        computed = reference(*(mapped(host, x) if tensors(x) else x for x in args), **options)
        for out, value in zip(tensors(results), tensors(computed), strict=True):
            host(out).copy_(value)
    return results


def install():
    from triton.runtime.interpreter import GridExecutor

    from megarl.ops import kernels, reference, sparse_attention, sparse_kernels

    for name in NAMES:
        setattr(kernels, f"{name}_kernel", Kernel(name, getattr(kernels, f"{name}_kernel")))
        setattr(kernels, name, partial(_filled, getattr(kernels, name), getattr(reference, name)))
    for name in ("attend", "attend_backward"):
        setattr(sparse_kernels, f"{name}_kernel", Kernel(name, getattr(sparse_kernels, f"{name}_kernel")))
        setattr(sparse_kernels, name, partial(_filled, getattr(sparse_kernels, name), getattr(sparse_attention, name)))
    _without_cycles()
    _with_fast_sort()
    _with_tall_swiglu_tiles()
    _with_rounding_to_bf16()
    if not state.values:  # at a model's real shapes, interpreting Megatron's kernels would take hours
        GridExecutor.__call__ = lambda *_, **__: None


def _with_tall_swiglu_tiles():
    """Megatron's kernel takes 16 rows in a program, and the interpreter's time grows with the programs."""
    from triton.runtime.interpreter import GridExecutor

    interpret = GridExecutor.__call__

    def call(self, *args, **kwargs):
        if self.fn.__module__.endswith(".fused_swiglu_triton") and "ROWS" in kwargs:
            self.grid = (-(-self.grid[0] // MERGED_PROGRAMS),)
            kwargs["ROWS"] *= MERGED_PROGRAMS
        interpret(self, *args, **kwargs)

    GridExecutor.__call__ = call


def _with_rounding_to_bf16():
    """The interpreter's own casts truncate, where a GPU rounds to nearest, and they are slow."""
    import triton.language as tl
    from triton.runtime import interpreter

    convert = interpreter._convert_float

    def converted(data, source, target, rounding):
        if (source, target) == (tl.float32, tl.bfloat16):
            return torch.tensor(data, device="cpu").bfloat16().view(torch.uint16).numpy()
        if (source, target) == (tl.bfloat16, tl.float32):
            return data.astype(np.uint32) << 16
        return convert(data, source, target, rounding)

    interpreter._convert_float = converted


def _with_fast_sort():
    """tl.sort reduces with xor, which Triton's interpreter computes an element at a time."""
    import triton.language as tl
    from triton.runtime.interpreter import ReduceOps

    generic = ReduceOps.generic_reduce

    def reduce(self, inputs):
        if self.combine_fn != tl.standard._xor_combine:
            return generic(self, inputs)
        (values,) = inputs
        reduced = np.bitwise_xor.reduce(values.handle.data, axis=self.axis, keepdims=self.keep_dims)
        return self.to_tensor(reduced, values.dtype)

    ReduceOps.generic_reduce = reduce


def _without_cycles():
    """Triton 3.8's interpreter leaves a kernel's tensors in a reference cycle, which a compiled launch doesn't."""
    from triton.runtime.interpreter import GridExecutor

    restore = GridExecutor._restore_args_dev

    def restore_and_collect(*args):
        restore(*args)
        gc.collect(1)

    GridExecutor._restore_args_dev = restore_and_collect
