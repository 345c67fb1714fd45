"""megarl's command line with the learner on the emulated GPU, and real vLLM engines on the CPU:

PYTHONPATH=tests python -m emulated_gpu --ranks 1 tests/gpu_lane/with_cpu_engines.py train CONFIG model.precision=bf16
"""

from types import SimpleNamespace

import torch

from megarl.__main__ import main
from megarl.rollout.engines import engine


class TorchWithoutGpu:
    """torch, for the module that decides how engines are started."""

    cuda = SimpleNamespace(is_available=lambda: False, device_count=torch.cuda.device_count)

    def __getattr__(self, name):
        return getattr(torch, name)


if __name__ == "__main__":
    engine.torch = TorchWithoutGpu()
    raise SystemExit(main())
