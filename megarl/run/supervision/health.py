"""A quick check of a node before it takes part in a restart.

`python -m megarl.run.supervision.health GPUS` checks the GPUs.
"""

import ctypes
import os
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from functools import partial

from megarl.runtime.machine import check_shared_memory, usable_gpus
from megarl.runtime.messages.log import CORRECTED
from megarl.runtime.messages.terminal import warn
from megarl.runtime.processes import describe_exit, python_command
from megarl.types import UserError

SECONDS = 120  # for each program
RETRY_SECONDS = 15  # for killed engines to free their GPUs
SIZE = 2048
_NOT_RUN = (126, 127)  # bash's statuses for a command that isn't executable, or isn't found


def fault_of_install() -> str | None:
    """Return why this torch can use no GPU with this driver, however healthy the GPUs are; None if it could."""
    import torch

    if torch.version.cuda is None:
        return (
            f"the job has GPUs, but torch {torch.__version__} in {sys.prefix} is a CPU-only build; activate an "
            "environment with the GPU build (docs/install.md)"
        )
    version = ctypes.c_int()
    with suppress(OSError):  # no driver
        ctypes.CDLL("libcuda.so.1").cuDriverGetVersion(ctypes.byref(version))
    if 0 < version.value // 1000 < int(torch.version.cuda.partition(".")[0]):
        return (
            f"the NVIDIA driver supports CUDA {version.value // 1000}, but torch is built for {torch.version.cuda}; "
            "run megarl doctor on this node to see what to install"
        )
    return None


def fault_of_node(gpus: int, command: str) -> str | None:
    """Return what is wrong here, if anything. `gpus`: how many the node had at first. `command`: the user's check."""
    try:
        check_shared_memory()
        with tempfile.TemporaryFile() as file:
            file.write(bytes(1 << 20))
    except UserError as error:
        return str(error)
    except OSError as error:
        return f"no temporary file can be written ({error.strerror})"
    check = partial(_fault_of, "the check of its GPUs", python_command("megarl.run.supervision.health", str(gpus)))
    if fault := check() if gpus else None:
        time.sleep(RETRY_SECONDS)
        fault = check()
    return fault or (_fault_of("HEALTH_CHECK", ["bash", "-c", command]) if command else None)


def _fault_of(name: str, command: list[str]) -> str | None:
    with tempfile.TemporaryFile("w+", errors="replace") as output:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
        )
        try:
            status = process.wait(SECONDS)
        except subprocess.TimeoutExpired:  # without waiting for it: a hung driver may hold it for ever
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            return f"{name} took over {SECONDS} s"
        output.seek(0)
        printed = output.read()
    said = "".join(f": {line}" for line in printed.strip().splitlines()[-1:])
    if "no kernel image" in printed:  # torch isn't built for these GPUs, which the ranks will say
        return None
    if status in _NOT_RUN:
        warn(CORRECTED, f"{name} can't be run, and is skipped{said}; correct the command")
        return None
    return f"{name} {describe_exit(status)}{said}" if status else None


def check_gpus(expected: int) -> None:
    """Exit with a message unless that many GPUs are there, and each computes a GEMM of small integers exactly."""
    import torch

    if (found := usable_gpus()) < expected:
        sys.exit(f"only {found} of its {expected} GPUs are usable")
    left, right = torch.randint(-1, 2, (2, SIZE, SIZE), generator=torch.Generator().manual_seed(0)).float()
    product = left @ right
    for index in range(expected):
        gpu = torch.device("cuda", index)
        if not torch.equal((left.to(gpu) @ right.to(gpu)).cpu(), product):
            sys.exit(f"GPU {index} computes a wrong GEMM")


if __name__ == "__main__":
    check_gpus(int(sys.argv[1]))
