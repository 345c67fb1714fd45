"""With `emulated_gpu.node`'s variables, every Python process that would use a GPU has the emulated one."""

import os
import runpy
import sys
import traceback
from pathlib import Path

WITHOUT_GPU = ("megarl.rewards.", "megarl.environments.", "parser_worker", "resource_tracker", "models.registry")
SUPPORT = Path(__file__).parents[1]


def install():
    import emulated_gpu

    # An engine with its tensor-parallel workers, or TRL with vLLM in its own process.
    if os.environ.get("MEGARL_PROCESS", "").startswith("engine") or "gpu_trl.py" in program:
        import emulated_gpu.engine

        if "gpu_trl.py" in program:  # PEFT would import it
            sys.modules["transformer_engine"] = None
        emulated_gpu.engine.install()
    elif "EMULATED_SHAPES_ONLY" in os.environ:
        emulated_gpu.install(values=False)
        emulated_gpu.without_kernel_check()
    else:
        emulated_gpu.install()


runpy.run_path(SUPPORT / "without_torchvision/sitecustomize.py")
program = " ".join(sys.orig_argv[:5])
if os.environ.get("CUDA_VISIBLE_DEVICES") != "" and not any(name in program for name in WITHOUT_GPU):
    try:
        install()
    except Exception:  # Python would go on without it
        traceback.print_exc()
        os._exit(1)
