"""Node-local folders for compiled kernels. On NFS, concurrent compiles can fail with stale file handles."""

from __future__ import annotations

import os
import stat
import tempfile
from contextlib import suppress
from pathlib import Path

CACHES = {
    "VLLM_CACHE_ROOT": "vllm",
    "FLASHINFER_WORKSPACE_BASE": "flashinfer",
    "TRITON_CACHE_DIR": "triton",
    "TRTLLM_DG_CACHE_DIR": "flashinfer_fp8",
}


def local_caches() -> dict[str, str]:
    """Return the variables that keep compiled kernels on this node, unless the user has set them. By default they go
    to the home folder, which all nodes of a cluster would compile into at once."""
    folder = Path(tempfile.gettempdir()) / f"megarl-kernels-{os.getuid()}"
    with suppress(OSError):
        folder.mkdir(mode=0o700, exist_ok=True)
        found = folder.lstat()
        if stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid() and not found.st_mode & 0o022:  # it holds code
            return {name: str(folder / part) for name, part in CACHES.items() if name not in os.environ}
    return {}


def use_local_triton_cache() -> None:
    """For a rank, whose only other cache, Inductor's, is in the temporary folder by default."""
    if "TRITON_HOME" not in os.environ and (folder := local_caches().get("TRITON_CACHE_DIR")):
        os.environ["TRITON_CACHE_DIR"] = folder
