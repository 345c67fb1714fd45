"""The paths of a prefix tree along which recurrent layers run their convolution and their scan, and what those cost.

A convolution repeats only the last tokens before each segment. A scan repeats a short prefix on each path. Where paths
part behind a longer one, they start from its final state instead, which takes one more call of the kernel.
"""

from collections.abc import Iterator
from itertools import groupby
from typing import NamedTuple

import torch
from torch import Tensor

HANDOVER_TOKENS = 256  # from this length on, a prefix's state is handed over; so a context has few calls in a row
_STATE_TOKENS = 128  # a path's initial and final states, with their gradients, take the memory of so many tokens
_KERNEL_SHARE = 0.25  # assumed, of an update's time; too high a value only makes share_prompts=auto cautious
_RECOMPUTED = 4 / 3  # on a tree, the backward pass runs the kernels' forward pass again


class Path(NamedTuple):
    """One sequence of a kernel call."""

    tokens: Tensor  # i64[K], slots of the tree
    repeated: int = 0  # so many of the first are context only: another path computes their outputs
    initial_state: int | None = None  # the number of the state that it starts from; None: zeros
    final_state: int | None = None  # the number under which its state is handed over; None: it ends at a leaf
    depth: int = 0  # the handovers that lead to it


def convolution_paths(cu_seqlens: Tensor, prefix: Tensor, history: int) -> list[Path]:
    """Return each segment behind the last `history` tokens of its context, which may lie in several segments."""
    paths: list[Path] = []
    for tokens, parent in _segments(cu_seqlens, prefix):
        context = paths[parent].tokens if parent >= 0 else tokens[:0]
        context = context[max(len(context) - history, 0) :]
        paths.append(Path(torch.cat([context, tokens]), len(context)))
    return paths


def scan_paths(cu_seqlens: Tensor, prefix: Tensor) -> list[list[Path]]:
    """Return the paths of each call of a scan. A state is computed in an earlier call than those that start from it.

    A call needs at most the memory of the tree's own tokens, however often they are repeated.
    """
    calls: list[list[Path]] = []
    by_depth = sorted(_scanned(cu_seqlens, prefix), key=lambda path: path.depth)
    for _, paths in groupby(by_depth, lambda path: path.depth):
        room = 0
        for path in paths:
            size = len(path.tokens) + _STATE_TOKENS
            if size > room:
                calls.append([])
                room = int(cu_seqlens[-1])
            calls[-1].append(path)
            room -= size
    return calls


def recurrent_tree_cost(tokens: int, unshared_tokens: int, branches: int) -> float:
    """Return the unshared tokens that take as long as trees of so many tokens and branches, with their paths."""
    scanned = min(unshared_tokens, tokens + HANDOVER_TOKENS * branches)
    return (1 - _KERNEL_SHARE) * tokens + _KERNEL_SHARE * _RECOMPUTED * scanned


def _scanned(cu_seqlens: Tensor, prefix: Tensor) -> Iterator[Path]:
    """Yield a path for each leaf and each handover. It begins at the latest handover before it, or at the root."""
    parents, states = set(prefix.tolist()), 0
    leading: dict[int, Path] = {}  # segment -> what the next path through its end begins with
    for segment, (tokens, parent) in enumerate(_segments(cu_seqlens, prefix)):
        path = Path(tokens)
        if parent >= 0:
            lead = leading[parent]
            leading[parent] = lead._replace(repeated=len(lead.tokens))
            path = lead._replace(tokens=torch.cat([lead.tokens, tokens]))
        if segment not in parents:
            yield path
        elif len(path.tokens) < HANDOVER_TOKENS:
            leading[segment] = path
        else:
            yield path._replace(final_state=states)
            leading[segment] = Path(tokens[:0], initial_state=states, depth=path.depth + 1)
            states += 1


def _segments(cu_seqlens: Tensor, prefix: Tensor) -> Iterator[tuple[Tensor, int]]:
    """Yield each segment's slots, and the segment that it continues."""
    slots = torch.arange(int(cu_seqlens[-1])).split(cu_seqlens.diff().tolist())
    return zip(slots, prefix.tolist(), strict=True)
