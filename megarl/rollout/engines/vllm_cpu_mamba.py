"""Keeps a weight sync's convolution weights where Mamba-2 reads them, in vLLM's CPU build."""

from typing import Any

import torch

from megarl.runtime.libraries.patches import expect, patch


def keep_convolution_unpacked(layer: torch.nn.Module, name: str, part: Any) -> None:
    """A module registration hook for vLLM's workers on CPUs.

    On processors with bf16 instructions, vLLM moves the weight of every bf16 convolution into packed storage. Mamba-2
    goes on reading a view of the old storage, which no sync would write.
    """
    if name == "conv1d" and type(layer).__name__ == "MambaMixer2" and type(layer).__module__.startswith("vllm."):
        expect("MambaMixer2.conv_weights")
        patch(part.quant_method, "UnquantizedLinearMethod.process_weights_after_loading", lambda layer: None)
