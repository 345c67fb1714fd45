"""Gather rows for a kernel without keeping the copies until the backward pass."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor


class Rows:
    """A tensor whose rows are gathered, each any number of times. Their gradients are summed in float32."""

    def __init__(self, x: Tensor) -> None:
        self._values = x.detach().contiguous()  # a view would keep all of its base alive
        self._wide = _Widen.apply(x)

    def __getitem__(self, index: Tensor) -> Tensor:
        return _Gather.apply(self._wide, self._values, index)


class _Widen(torch.autograd.Function):
    """A float32 placeholder without memory: autograd sums a tensor's gradients in that tensor's dtype."""

    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        return x.new_empty((), dtype=torch.promote_types(x.dtype, torch.float32)).expand(x.shape)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Tensor:
        return grad


class _Gather(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, wide: Tensor, values: Tensor, index: Tensor) -> Tensor:
        ctx.shape, ctx.dtype, ctx.index = wide.shape, wide.dtype, index.flatten()
        return values.index_select(0, ctx.index).unflatten(0, index.shape)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, None, None]:
        total = grad.new_zeros(ctx.shape, dtype=ctx.dtype)
        return add_rows(total, ctx.index, grad), None, None


def add_rows(total: Tensor, index: Tensor, rows: Tensor) -> Tensor:
    """Add a row to `total` for each entry of `index`, in place and in a fixed order, which CUDA's index_add_ lacks."""
    rows = rows.to(total.dtype).reshape(len(index), *total.shape[1:])
    if total.is_cuda:
        return total.index_put_((index,), rows, accumulate=True)
    return total.index_add_(0, index, rows)


class _Saved:
    def __init__(self, tensor: Tensor) -> None:
        self.value: Tensor | Callable[[], Tensor] = tensor.detach()

    def unpack(self) -> Tensor:
        return self.value if isinstance(self.value, Tensor) else self.value()


class SavedTensors(torch.autograd.graph.saved_tensors_hooks):
    """Within this block, what autograd has saved can be replaced by a function that makes it again.

    Unlike activation checkpointing, that repeats only the copies that lead to a kernel, and not the kernel.
    """

    def __init__(self) -> None:
        self._saved: list[_Saved] = []
        super().__init__(partial(_pack, self._saved), _Saved.unpack)

    def __exit__(self, *error: Any) -> None:
        super().__exit__(*error)
        self._saved.clear()  # autograd keeps the hooks as long as any tensor that they packed

    def discard(self, tensors: Sequence[Tensor | None], make: Callable[[], Sequence[Tensor | None]]) -> None:
        """Stop keeping these tensors and their views. `make` returns them again, with the same strides."""
        storages = [None if one is None else one.untyped_storage() for one in tensors]
        wanted: set[int] = set()
        made: dict[int, Any] = {}

        def view(place: int, shape: torch.Size, strides: tuple[int, ...], offset: int) -> Tensor:
            if place not in made:  # once for all that a backward function unpacks
                with torch.no_grad():
                    made.update((i, one) for i, one in enumerate(make()) if i in wanted)
            whole = made.pop(place)
            return whole.as_strided(shape, strides, whole.storage_offset() + offset)

        for saved in self._saved:
            for place, (one, storage) in enumerate(zip(tensors, storages, strict=True)):
                if one is not None and isinstance(kept := saved.value, Tensor) and kept.untyped_storage() is storage:
                    offset = int(kept.storage_offset() - one.storage_offset())
                    saved.value = partial(view, place, kept.shape, kept.stride(), offset)
                    wanted.add(place)


def _pack(saved: list[_Saved], tensor: Tensor) -> _Saved:
    saved.append(_Saved(tensor))
    return saved[-1]
