"""Restart the command, before it imports torch, as a process that its ranks and engines can be forked from."""

from __future__ import annotations

import ctypes
import os
import sys
from pathlib import Path

FORK = "MEGARL_FORK"  # 0: every process is a new interpreter
# Of ranks and engines on a CPU. glibc and OpenMP read these when they are loaded, so a fork can't change them.
# Against page faults: huge pages, and blocks of up to 32 MiB that stay in the heap until `memory.give_back`.
MALLOC = "glibc.malloc.hugetlb=1:glibc.malloc.mmap_threshold=0x2000000:glibc.malloc.trim_threshold=0x100000000"
READ_AT_LOAD = {"OMP_NUM_THREADS": "1", "GLIBC_TUNABLES": MALLOC}
_ADDED = "MEGARL_RESTARTED"  # names the variables that the restart has added
added_variables: list[str] | None = None  # None: this process must not fork its ranks and engines


def restart_to_fork() -> None:
    """If ranks and engines can be forks of this process, start it again the way that they would be started."""
    global added_variables
    if _ADDED in os.environ:
        added_variables = os.environ.pop(_ADDED).split()
    elif may_fork():
        from megarl.runtime.processes import python_path

        added = {name: value for name, value in READ_AT_LOAD.items() if name not in os.environ}
        variables = os.environ | python_path() | added | {_ADDED: " ".join(added)}
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], variables)


def may_fork() -> bool:
    """Return whether this is a launcher that can't have initialised CUDA when it forks."""
    from megarl.runtime.libraries.versions import package_versions

    if os.environ.get(FORK) == "0" or os.environ.get("OMP_NUM_THREADS", "1") != "1":
        return False
    if os.environ.get("RANK") or "SLURM_STEP_ID" in os.environ:  # a rank of torchrun or srun
        return False
    program = Path(sys.argv[0])
    if program.name != "megarl" and program.parent != Path(__file__).parents[2]:  # a caller's own, which mustn't rerun
        return False
    folders = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    if any(Path(folder, "sitecustomize.py").exists() for folder in folders):
        return False  # the user's hook, such as a debugger's, expects to run in every process
    if not (sys.stdin and sys.stdout and sys.stderr):
        return False
    return package_versions(["torch"]).get("torch", "").endswith("+cpu") or not has_driver()


def has_driver() -> bool:
    """Return whether NVIDIA's driver is installed. Loading its library initialises nothing."""
    try:
        ctypes.CDLL("libcuda.so.1")
    except OSError:
        return False
    return True
