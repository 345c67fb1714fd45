"""Compare gradients that are too large to keep, by their norms and a few random projections."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

_PROJECTIONS = 4


class SquaredNorms(NamedTuple):
    """Of one piece of a gradient. Pieces with the same name are judged together."""

    name: str
    difference: float  # estimated from the projections
    gradient: float


def sketch(gradients: Sequence[Tensor]) -> Tensor:
    """Return f64[gradients, 1 + projections] on the host: each one's norm, and its products with fixed random signs."""
    if not gradients:
        return torch.zeros(0, 1 + _PROJECTIONS, dtype=torch.float64)
    shape = (max(map(len, gradients)), _PROJECTIONS)
    bits = torch.randint(2, shape, generator=torch.Generator().manual_seed(0), dtype=torch.int8)
    signs = (2 * bits - 1).to(gradients[0].device)
    rows = []
    for gradient in gradients:
        projections = (gradient[:, None] * signs[: len(gradient)]).sum(0)
        rows.append(torch.cat([gradient.norm()[None], projections]))
    return torch.stack(rows).cpu().double()


def squared_norms(names: Iterable[str], first: Tensor, second: Tensor) -> list[SquaredNorms]:
    """Compare two sketches, whose rows have these names."""
    differences = (first - second)[:, 1:].square().mean(1)
    gradients = first[:, 0].square()
    return [SquaredNorms(*row) for row in zip(names, differences.tolist(), gradients.tolist(), strict=True)]


def relative_differences(pieces: Iterable[SquaredNorms]) -> dict[str, float]:
    """Return the relative difference for each name. A gradient of mere rounding errors has none."""
    differences = defaultdict[str, float](float)
    norms = defaultdict[str, float](float)
    for piece in pieces:
        differences[piece.name] += piece.difference
        norms[piece.name] += piece.gradient
    least = 1e-8 * max(norms.values()) + 1e-60
    return {name: (differences[name] / (norms[name] + least)) ** 0.5 for name in norms}
