"""One cuDNN in a process. Transformer Engine prefers the system's to torch's, and parts of two releases don't mix."""

import ctypes
import os
import re
from importlib import import_module
from pathlib import Path

import psutil


def cudnn_folders() -> list[str]:
    """Return the folders from which this process has loaded libraries of cuDNN."""
    files = (Path(mapped.path) for mapped in psutil.Process().memory_maps())
    return sorted({str(file.parent) for file in files if re.fullmatch(r"libcudnn\w*\.so[.\d]*", file.name)})


def share_cudnn_of_torch() -> None:
    """Have Transformer Engine, which must not be imported yet, use the cuDNN that torch has loaded."""
    import_module("torch")
    folders = cudnn_folders()
    if len(folders) != 1:
        return
    os.environ["CUDNN_HOME"] = folders[0]
    # cuDNN loads its parts by name at their first use, which could find the system's.
    for part in Path(folders[0]).glob("libcudnn*.so.[0-9]"):
        ctypes.CDLL(str(part), os.RTLD_GLOBAL)
