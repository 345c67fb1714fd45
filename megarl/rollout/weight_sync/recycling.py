"""Host memory for staged layers, used again by the next layer as a GPU's caching allocator would.

malloc maps every large block afresh, and its page faults take several times as long as the copy that fills it.
"""

import weakref
from collections import defaultdict

import torch
from torch import Tensor, nn


class RecycledMemory:
    """A block is handed out again only when no tensor refers to it any more, so a kernel may keep its weights there."""

    def __init__(self) -> None:
        self._free: dict[int, list[Tensor]] = defaultdict(list)  # by bytes

    def empty_like(self, tensor: Tensor) -> Tensor:
        """Return an uninitialised host tensor with the shape, strides and dtype of a dense, non-empty one."""
        free = self._free[tensor.nbytes]
        block = free.pop() if free else torch.empty(tensor.nbytes, dtype=torch.uint8, device="cpu")
        lease = block.numpy()  # lives as long as the storage that is made from it
        weakref.finalize(lease, free.append, block)
        return torch.from_numpy(lease).view(tensor.dtype).as_strided(tensor.shape, tensor.stride())

    def materialize(self, layer: nn.Module) -> None:
        """Give a layer's own meta parameters memory. They keep their class and attributes, which loaders need."""
        with torch._C.DisableTorchFunctionSubclass():
            for name, meta in list(layer.named_parameters(recurse=False)):
                if meta.is_meta and meta.numel():
                    param = nn.Parameter(self.empty_like(meta), requires_grad=False)
                    param.__class__, param.__dict__ = type(meta), vars(meta).copy()
                    layer.register_parameter(name, param)

    def clear(self) -> None:
        """Free the blocks that are not in use."""
        while self._free:
            self._free.popitem()[1].clear()
