"""Rotary embeddings (arXiv 2104.09864, halves rotated as in Llama) of queries and keys: on GPUs one kernel each way."""

from collections.abc import Callable
from functools import cache
from typing import Any, NamedTuple

import torch
from torch import Tensor


class Angles(NamedTuple):
    """The cosine and sine of each token's angles, [..., 1, frequencies]."""

    cos: Tensor
    sin: Tensor

    @classmethod
    def of(cls, positions: Tensor, inv_freq: Tensor, dtype: torch.dtype) -> Angles:
        """`positions` is [..., 1], or has one for each frequency."""
        angle = (positions.float() * inv_freq).unsqueeze(-2)
        return cls(angle.cos().to(dtype), angle.sin().to(dtype))


def rotate(query: Tensor, key: Tensor, angles: Angles) -> tuple[Tensor, Tensor]:
    """Rotate query and key, [..., heads, D]. With fewer than D/2 frequencies, only the first dimensions are rotated."""
    rotated: tuple[Tensor, Tensor] = _Rotation.apply(query, key, *angles)
    return rotated


class _Rotation(torch.autograd.Function):
    """The gradient is the rotation by the opposite angles, so no query or key is saved."""

    @staticmethod
    def forward(ctx: Any, query: Tensor, key: Tensor, cos: Tensor, sin: Tensor) -> tuple[Tensor, Tensor]:
        ctx.save_for_backward(cos, sin)
        return _rotate_both(query, key, cos, sin, inverse=False)

    @staticmethod
    def backward(ctx: Any, grad_query: Tensor, grad_key: Tensor) -> tuple[Tensor | None, ...]:
        cos, sin = ctx.saved_tensors
        return *_rotate_both(grad_query, grad_key, cos, sin, inverse=True), None, None


def _rotate_both(query: Tensor, key: Tensor, cos: Tensor, sin: Tensor, inverse: bool) -> tuple[Tensor, Tensor]:
    """float32 stays plain torch: it is the reference with which the start-up checks compare the compiled kernel."""
    if not query.is_cuda or query.dtype is torch.float32:
        return rotated_pair(query, key, cos, sin, inverse)
    return compiled_pair(query, key, cos, sin, inverse)


def compiled_pair(query: Tensor, key: Tensor, cos: Tensor, sin: Tensor, inverse: bool) -> tuple[Tensor, Tensor]:
    # Detached, and with any number of tokens: else scoring passes and new lengths would each compile again.
    tensors = [tensor.detach() for tensor in (query, key, cos, sin)]
    for tensor in tensors:
        torch._dynamo.maybe_mark_dynamic(tensor, 0)
    return _compiled()(*tensors, inverse)


@cache
def _compiled() -> Callable[..., tuple[Tensor, Tensor]]:
    return torch.compile(rotated_pair)


def rotated_pair(query: Tensor, key: Tensor, cos: Tensor, sin: Tensor, inverse: bool) -> tuple[Tensor, Tensor]:
    if inverse:
        sin = -sin
    return _rotated(query, cos, sin), _rotated(key, cos, sin)


def _rotated(x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    half = cos.size(-1)
    first, second, rest = x.split([half, half, x.size(-1) - 2 * half], dim=-1)
    return torch.cat([first * cos - second * sin, second * cos + first * sin, rest], dim=-1)
