"""With this folder and tests/ on PYTHONPATH, every Python process has the emulated GPU, unless it is to see none."""

import os

if os.environ.get("CUDA_VISIBLE_DEVICES") != "":
    import emulated_gpu

    emulated_gpu.install()
