"""Copies between host and device that don't make the host wait: a blocking copy waits for all queued kernels."""

import torch
from torch import Tensor


def upload(tensor: Tensor, device: torch.device) -> Tensor:
    """Return the tensor on `device`. torch keeps the pinned staging buffer until the copy is done."""
    if device.type == "cpu" or not tensor.is_cpu:
        return tensor.to(device)
    return tensor.contiguous().pin_memory().to(device, non_blocking=True)


def start_download(tensor: Tensor) -> Tensor:
    """Return a host tensor that holds the tensor's values once the device has been synchronised."""
    if tensor.is_cpu:
        return tensor
    return torch.empty(tensor.shape, dtype=tensor.dtype, pin_memory=True).copy_(tensor, non_blocking=True)
