"""An emulated H100 for a CPU build of torch: megarl's GPU branch, Megatron and Transformer Engine's Python layer run
unchanged on it. docs/emulation.md says what it can and can't tell.

    device.cpp, device.py   the `cuda` device: a counting allocator, and ATen's kernels
    runtime.py              torch.cuda
    nccl.py, replay.py      NCCL's process groups; the check that all ranks' collectives match
    te/                     Transformer Engine's compiled kernels
    fla.py                  flash-linear-attention's kernels
    triton_kernels.py       megarl's own kernels

`python -m emulated_gpu` runs any program on it. In Python, call `install` before megarl.learner is imported.
"""

import os
import shutil
import sys
from pathlib import Path

import torch

SITE = Path(sys.prefix, "emulated-gpu")  # holds requirements-emulated.lock, and the compiled device


def missing() -> str | None:
    """Return what this machine lacks for the emulation, or None."""
    if torch.version.cuda:
        return f"the emulated GPU needs a CPU build of torch, not {torch.__version__}"
    if not (SITE / "transformer_engine").is_dir():
        return f"requirements-emulated.lock is not installed in {SITE}: run make env"
    return None if shutil.which("c++") else "the emulated GPU needs a C++ compiler (c++)"


def install(values: bool = True, alone: bool = False) -> None:
    """Give this process the emulated GPU.

    values: compute everything; false: shapes only, for models of full size.
    alone: this process is the only real one of WORLD_SIZE ranks, and its collectives move nothing.
    """
    if reason := missing():
        raise RuntimeError(reason)
    os.environ |= {"TRITON_INTERPRET": "1", "CUDA_DEVICE_MAX_CONNECTIONS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    sys.path.append(str(SITE))
    import torch._dynamo  # noqa: F401  must see the real torch.cuda

    from emulated_gpu import device, fla, nccl, runtime, te, triton_kernels

    device.install(values)
    runtime.install()
    nccl.install(alone)
    te.install()
    fla.install()
    triton_kernels.install()
