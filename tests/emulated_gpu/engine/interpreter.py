"""Triton's interpreter as a GPU: it follows device pointers, computes in bf16, and is captured by CUDA graphs."""

import dataclasses
import inspect
from types import SimpleNamespace

import numpy as np

from emulated_gpu.device import capturable, host, launch


class _Counter(int):
    """A loop's variable, which a compiled kernel may cast."""

    def to(self, dtype):
        return self


def _on_the_device(interpreter):
    """Which arguments a kernel writes is unknown, so all count as read."""
    executor, interpret = interpreter.GridExecutor, interpreter.GridExecutor.__call__

    @capturable
    def run(self, *args, **kwargs):
        launch(self.fn.__name__, [args, list(kwargs.values())])
        interpret(self, *host(args), **host(kwargs))

    def call(self, *args, **kwargs):
        if "flash_linear_attention" in self.fn.__module__:
            self.fn.__globals__["range"] = lambda *bounds: map(_Counter, range(*bounds))
        if callable(self.grid):  # on a GPU it gets the launcher's own tensors, and some write to them
            named = {name: value for name, value in kwargs.items() if name in self.arg_names}
            self.grid = self.grid(inspect.getcallargs(self.fn, *args, **named))
        run(self, *args, **kwargs)

    executor.__call__, executor._restore_args_dev = call, lambda *_: None
    executor._init_args_hst = lambda _, args, kwargs: (args, kwargs)  # kernels follow pointers, so nothing is copied


def _with_bf16(interpreter):
    """By itself it computes with the bits of bf16 numbers as integers."""
    import ml_dtypes
    import triton.language as tl

    bf16, numpy_dtype, convert = np.dtype(ml_dtypes.bfloat16), interpreter._get_np_dtype, interpreter._convert_float
    dtypes = {}

    def dtype_of(given):
        scalar = given.scalar
        if scalar.name not in dtypes:
            dtypes[scalar.name] = bf16 if scalar == tl.bfloat16 else numpy_dtype(scalar)
        return dtypes[scalar.name]

    def converted(data, source, target, rounding):
        if (source, target) == (tl.float32, tl.float8e4nv):  # its own rounding loses a carry into the exponent
            return data.clip(-448, 448).astype(ml_dtypes.float8_e4m3fn).view(np.uint8)
        if (source, target) == (tl.float8e4nv, tl.float32):
            return data.view(ml_dtypes.float8_e4m3fn).astype(np.float32)
        if 8 in (source.primitive_bitwidth, target.primitive_bitwidth):
            return convert(data, source, target, rounding)
        return data.astype(dtype_of(target))

    interpreter._get_np_dtype, interpreter._convert_float = dtype_of, converted
    interpreter.InterpreterBuilder.get_bf16 = lambda _, x: interpreter.TensorHandle(np.array([x], bf16), tl.bfloat16)


def _patching_once(interpreter):
    """It would patch all of triton.language for each call, which takes longer than most kernels."""
    import triton.language as tl

    interpreter._patch_lang(SimpleNamespace(__globals__={"tl": tl, "core": tl.core}))
    tl.extra.cuda.gdc_wait = tl.extra.cuda.gdc_launch_dependents = lambda: None  # kernels never overlap here
    tl.extra.libdevice.log1p = lambda x: tl.log(1 + x)  # for the residual distribution after a sampled draft
    tl.extra.libdevice.expm1 = lambda x: tl.exp(x) - 1  # for TRL's loss in the step benchmark
    interpreter._patch_lang = lambda _: SimpleNamespace(restore=lambda: None)


def _with_booleans(interpreter):
    """It fails on an argument that is a bool."""
    import triton.language as tl

    convert = interpreter._implicit_cvt

    def converted(argument):
        is_bool = isinstance(argument, bool)
        return (
            tl.tensor(interpreter.TensorHandle(np.array([argument]), tl.int1), tl.int1)
            if is_bool
            else convert(argument)
        )

    interpreter._implicit_cvt = converted


def _constexprs(kernel):
    """The places of a kernel's constexpr parameters, which only a compiled kernel lists."""
    parameters = inspect.signature(kernel.fn).parameters.values()
    return [i for i, one in enumerate(parameters) if "constexpr" in str(one.annotation)]


def _driver():
    """What kernels' launchers ask of an H100's. Autotuning finds all configs equally fast."""
    return SimpleNamespace(
        get_current_target=lambda: SimpleNamespace(backend="cuda", arch=90, warp_size=32),
        get_benchmarker=lambda: lambda _, quantiles: [0.0] * len(quantiles),
        utils=SimpleNamespace(get_device_properties=lambda _: {"max_shared_mem": 232448}),
    )


def install():
    from triton.runtime import driver, interpreter

    driver.set_active(_driver())
    _on_the_device(interpreter)
    _with_bf16(interpreter)
    _with_booleans(interpreter)
    _patching_once(interpreter)
    builder = interpreter.interpreter_builder  # its overflow checks are slow, and act only in debug mode
    builder.options = dataclasses.replace(builder.options, sanitize_overflow=False)
    interpreter.InterpretedFunction.constexprs = property(_constexprs)
