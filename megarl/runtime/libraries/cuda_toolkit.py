"""Where the CUDA toolkit is. FlashInfer's FP8 kernels for Hopper are compiled at run time, in any install."""

import os
import shutil
from pathlib import Path

USUAL_FOLDER = "/usr/local/cuda"


def toolkit_folder() -> Path | None:
    """Return the toolkit in which vLLM looks for nvcc, or None if it isn't there."""
    on_path = shutil.which("nvcc")
    unnamed = Path(on_path).parent.parent if on_path else USUAL_FOLDER
    folder = Path(os.environ.get("CUDA_HOME") or os.environ.get("CUDA_PATH") or unnamed)
    return folder if shutil.which(folder / "bin/nvcc") else None
