"""Limits of this machine that a run would hit later: raised where that is allowed, else reported before the start."""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import resource
import sys
from contextlib import suppress
from pathlib import Path

from megarl.runtime.libraries.patches import original
from megarl.types import UserError

OPEN_FILES = 65536


def raise_file_limit() -> None:
    """Allow this process as many open files as its user may have: ranks and engines hold sockets to all others."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def check_shared_memory() -> None:
    """Raise UserError if semaphores can't be made; checkpoints and engines with several processes need them."""
    try:
        multiprocessing.get_context("fork").Lock()  # spawn would also start a tracker process
    except OSError as error:
        raise UserError(
            f"/dev/shm can't be used ({error.strerror}); mount it writable, in a container with --shm-size=1g or more"
        ) from None


def usable_gpus() -> int:
    """Return how many GPUs torch can use here. If the driver is too old, torch counts some but can use none."""
    import torch

    return torch.cuda.device_count() if torch.cuda.is_available() else 0


def gpu_capability() -> tuple[int, ...]:
    """Return the compute capability of the GPUs that torch can use here; () without any.

    Configs are read before torch is loaded, which takes seconds. Without CUDA's driver, it stays unloaded.
    """
    with suppress(ImportError, OSError):  # commands report a broken torch when they load it
        if "torch" not in sys.modules:
            ctypes.CDLL("libcuda.so.1")
        import torch

        return torch.cuda.get_device_capability() if usable_gpus() else ()
    return ()


def unusable_gpus(devices: Path = Path("/dev")) -> int:
    """Return how many GPUs this machine has if torch can use none of them and nobody has hidden them; else 0."""
    hidden = os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1")  # Slurm sets it too
    return 0 if hidden or usable_gpus() else len(list(devices.glob("nvidia[0-9]*")))


def has_bf16_products() -> bool:
    """Return whether oneDNN multiplies bf16 matrices on this CPU. If not, torch's own loops would do it one number at a
    time, so megarl has these products computed in float32, in which they are exact."""
    import torch

    return original(torch.ops.mkldnn, "_is_mkldnn_bf16_supported")()
