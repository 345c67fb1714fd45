"""Files that live in memory and have no name, which the kernel frees however their process ends."""

from __future__ import annotations

import ctypes
import os

MFD_CLOEXEC = 1


def memfd_create(label: str) -> int:
    """Return the descriptor of a new one, from the C library: conda-forge's Python is built without os.memfd_create."""
    descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(label.encode(), MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
