"""An engine's process on the emulated GPU. vLLM's CUDA platform, GPU worker, V2 model runner, CUDA graph managers and
CuMemAllocator run unchanged.

    platform.py      makes vLLM's CPU wheel choose CUDA, without Inductor
    sleep.py         what lies under CuMemAllocator
    interpreter.py   Triton's interpreter, which runs vLLM's own Triton kernels
    kernels.py       how a stand-in is launched; the compiled kernels that vLLM also has for CPUs
    torch_kernels.py the elementwise ones among those, in torch
    attention.py, fp8.py, experts.py, qwen4.py   the other compiled kernels
"""

import sys
from types import ModuleType

import torch

import emulated_gpu


def module(name, **attributes):
    """Put a module in place of one that would need CUDA."""
    sys.modules[name] = ModuleType(name)
    vars(sys.modules[name]).update(attributes)


def install(values=True, alone=False):
    """Call this before vLLM is imported. The arguments are those of `emulated_gpu.install`."""
    dynamo = torch.compile
    emulated_gpu.install_cuda(values, alone)
    sys.path.append(str(emulated_gpu.SITE))  # for ml_dtypes, also where the ranks lack Transformer Engine
    from emulated_gpu.engine import attention, experts, fp8, interpreter, kernels, platform, qwen4, sleep

    platform.install(dynamo)
    for part in (sleep, interpreter, kernels, attention, fp8, experts, qwen4):
        part.install()
    platform.limit_cache()
