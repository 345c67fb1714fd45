"""The learner, built on Megatron-Core.

All modules that import megatron are in this package: importing it first refuses a Megatron that can't work, and
prepares torch for machines without a GPU.
"""

import logging
import os
import warnings
from importlib.util import find_spec

import torch

from megarl.learner import cpu
from megarl.runtime.libraries.cudnn import share_cudnn_of_torch
from megarl.runtime.libraries.supported import LEARNER, check_libraries

for logger in ("megatron", "torch.utils.cpp_extension"):  # the latter looks for a GPU when Megatron is imported
    logging.getLogger(logger).setLevel(logging.ERROR)
for message in (
    ".*Apex.*not installed",  # optional; torch has replacements
    ".*CUDA_DEVICE_MAX_CONNECTIONS",  # of no use without a GPU; the launcher sets it
    "SequentialMLP is deprecated",  # megarl's own layers have no other experts
    "`sequence_parallel` is set to `True`, but tensor model parallel size is 1",  # of experts that aren't sharded
    ".*full scope is deprecated",
    ".*is experimental and still under active development",
    r".*The \.grad attribute of a Tensor that is not a leaf",
    ".*`torch.distributed.*` is deprecated",
    r"barrier\(\): using the device under current context",  # which is the rank's own
):
    warnings.filterwarnings("ignore", message=message)
# flash-linear-attention would prefer TileLang, which vLLM brings, to the Triton kernels that megarl is tested with.
os.environ.setdefault("FLA_DISABLE_BACKEND_DISPATCH", "1")
check_libraries(*LEARNER)
cpu.install()
if torch.cuda.is_available() and find_spec("transformer_engine"):
    share_cudnn_of_torch()
