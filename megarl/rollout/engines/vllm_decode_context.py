"""Makes vLLM's decode context parallelism (DCP) read the KV cache inside CUDA graphs."""

import sys
from typing import Any

import torch

from megarl.runtime.libraries.patches import patch

BACKEND = "vllm.v1.attention.backends.flash_attn"


def always_read_cache(layer: torch.nn.Module, name: str, part: Any) -> None:
    """A module registration hook for vLLM's workers.

    FlashAttention's backend skips the cache for a batch without context, and the V2 runner captures its graphs on such
    a batch. Every token that a graph decodes would then attend only to itself.
    """
    if getattr(getattr(part, "impl", None), "dcp_world_size", 1) > 1 and BACKEND in sys.modules:
        patch(sys.modules[BACKEND], "should_skip_dcp_context_attention", lambda _: False)
