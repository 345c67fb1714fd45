"""The prefix tree of sequences: which predictions a forward pass computes, and which earlier ones each attends to.

A slot reads one token and predicts the next one of its context. Two slots that have read the same tokens have the same
hidden state, so one can stand in for the other as context. Every prediction in the loss has a slot of its own.
"""

from bisect import bisect_right
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from megarl.batch import Contexts

KEYS_PER_TOKEN = 4  # one call of an attention kernel gathers at most so many keys for each token of its micro-batch


class Segments(NamedTuple):
    """Slots in runs, each of which begins a context or continues an earlier run from its end."""

    token: Tensor  # i64[S], the token that each slot predicts
    cu_seqlens: Tensor  # i64[segments + 1]
    prefix: Tensor  # i64[segments], the segment that each one continues; -1: none

    @property
    def leaves(self) -> Tensor:  # i64[K], the segments that none continues
        return (torch.bincount(self.prefix + 1, minlength=len(self.prefix) + 1)[1:] == 0).nonzero().flatten()

    @property
    def rows(self) -> Tensor:  # i64[K], the slots from the root to the end of each leaf
        lengths = self.cu_seqlens.diff()
        return (lengths + before(lengths, self.prefix))[self.leaves]


class Branch(NamedTuple):
    """Tokens of a sequence, of which the first follows `parent` and each other one the token before it."""

    first: int
    end: int
    parent: int


def branches_of(sequence: Contexts) -> list[Branch]:
    """Return the tokens that are predicted: all but the first of each context."""
    read, parents, trained = sequence
    assert not trained[:1].any(), "a token in the loss has no context"
    if parents is None:
        return [Branch(1, len(read), 0)] if len(read) > 1 else []
    firsts = np.flatnonzero((parents[:-1] < 0) | (parents[1:] != np.arange(len(read) - 1))) + 1
    behind = parents[firsts]
    assert not trained[firsts[behind < 0]].any(), "a token in the loss has no context"
    assert parents[0] < 0 and (behind < firsts).all(), "a token precedes its parent"
    found = zip(pairwise([*firsts.tolist(), len(read)]), behind.tolist(), strict=True)
    return [Branch(first, end, parent) for (first, end), parent in found if parent >= 0]


class PrefixTree:
    """Gives sequences their slots, one sequence after the other. Without `share`, every prediction gets one.

    The first slot that has read some tokens is their node. Nodes lie in chains of consecutive slots, which are compared
    as arrays: Python's work grows with branches, not with tokens.
    """

    def __init__(self, share: bool = True) -> None:
        self.slots, self._share = 0, share
        self._runs: list[
            tuple[int, int, int]
        ] = []  # of slots: the first predicted token, their number, the slot before
        self._firsts: list[int] = []  # the first node of each chain
        self._chains: list[np.ndarray] = []  # what its nodes read
        self._branches: dict[tuple[int, int], int] = {}  # (node or -1, token read) -> the chain that begins so

    def forget(self) -> None:
        """Share nothing that was added so far with what follows."""
        self._branches.clear()

    def add(self, sequence: Contexts, start: int = 0) -> int:
        """Add a sequence whose first token has the index `start`; return the number of slots that it needs."""
        had = self.slots
        self.place(sequence, start)
        return self.slots - had

    def place(self, sequence: Contexts, start: int = 0) -> np.ndarray:
        """Add a sequence likewise; return i64[L], the node that predicts each token, or -1 for a context's first."""
        read, _, trained = sequence
        slots, nodes = np.full((2, len(read)), -1)

        def give_slots(first: int, end: int, behind: int) -> None:
            self._runs.append((start + first, end - first, int(slots[behind])))
            slots[first:end] = np.arange(self.slots, self.slots + end - first)
            self.slots += end - first

        for first, end, parent in branches_of(sequence):
            if not self._share:
                give_slots(first, end, parent)
                continue
            inputs = np.concatenate([read[parent : parent + 1], read[first : end - 1]])
            node, known = self._follow(int(nodes[parent]), inputs, nodes[first:end])
            new = first + known
            slots[first:new] = nodes[first:new]
            if np.count_nonzero(repeated := trained[first:new]):
                padded = np.concatenate(([False], repeated, [False]))  # np.diff's padding takes five times as long
                for low, high in (padded[1:] != padded[:-1]).nonzero()[0].reshape(-1, 2).tolist():
                    give_slots(first + low, first + high, first + low - 1 if low else parent)
            if new < end:
                self._branches[node, int(inputs[known])] = len(self._chains)
                self._firsts.append(self.slots)
                self._chains.append(inputs[known:])
                give_slots(new, end, new - 1 if known else parent)
                nodes[new:end] = slots[new:end]
        return nodes if self._share else slots

    def _follow(self, node: int, inputs: np.ndarray, found: np.ndarray) -> tuple[int, int]:
        """Write the nodes that read `inputs` behind `node` to `found`; return the last of them and their number."""
        known = 0
        while known < len(inputs):
            chain = self._branches.get((node, int(inputs[known])))
            if chain is not None:
                offset = 0
            elif node >= 0:  # the node's own chain may go on
                chain = bisect_right(self._firsts, node) - 1
                offset = node + 1 - self._firsts[chain]
            else:
                break
            theirs = self._chains[chain][offset : offset + len(inputs) - known]
            differ = theirs != inputs[known : known + len(theirs)]
            if not (same := int(differ.argmax()) if np.count_nonzero(differ) else len(theirs)):
                break
            first = self._firsts[chain] + offset
            found[known : known + same] = np.arange(first, first + same)
            node, known = first + same - 1, known + same
        return node, known

    def segments(self) -> Segments:
        """Return the slots in the order in which they were added, cut where contexts part."""
        tokens, counts, parents = torch.tensor(self._runs, dtype=torch.int64).view(-1, 3).unbind(1)
        firsts = counts.cumsum(0) - counts
        jumps = (parents < 0) | (parents != firsts - 1)
        starts = torch.cat([firsts[jumps], parents[jumps] + 1]).unique()
        behind = starts - 1
        behind[torch.searchsorted(starts, firsts[jumps])] = parents[jumps]
        prefix = torch.searchsorted(starts, behind, right=True) - 1
        return Segments(_ranges(tokens, counts), F.pad(starts, (0, 1), value=self.slots), prefix)


def before(lengths: Tensor, prefix: Tensor) -> Tensor:
    """Return i64[segments]: the number of tokens in the segments that lead to each one."""
    sizes, found = lengths.tolist(), list[int]()
    for parent in prefix.tolist():
        found.append(found[parent] + sizes[parent] if parent >= 0 else 0)
    return torch.tensor(found, dtype=torch.int64, device=lengths.device)


def paths(cu_seqlens: Tensor, prefix: Tensor, segments: Tensor) -> Tensor:
    """Return i64[K]: for each of these segments, the slots from the beginning of its context to its end."""
    parents, order = prefix.tolist(), list[int]()
    for segment in segments.tolist():
        path = [segment]
        while parents[path[-1]] >= 0:
            path.append(parents[path[-1]])
        order += reversed(path)
    return _ranges(cu_seqlens[order], cu_seqlens.diff()[order])


def _ranges(firsts: Tensor, counts: Tensor) -> Tensor:
    return torch.arange(int(counts.sum())) + torch.repeat_interleave(firsts + counts - counts.cumsum(0), counts)
