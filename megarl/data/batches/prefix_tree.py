"""The prefix tree of sequences: which predictions a forward pass computes, and which earlier ones each attends to.

A slot reads one token and predicts the next one of its context. Two slots that have read the same tokens have the same
hidden state, so one can stand in for the other as context. Every prediction in the loss has a slot of its own.
"""

from __future__ import annotations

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


class PrefixTree:
    """Gives sequences their slots, one sequence after the other. Without `share`, every prediction gets one.

    The first slot that has read some tokens is their node. Nodes lie in chains of consecutive slots, which are compared
    as arrays: Python's work grows with turns and branches, not with tokens.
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
        read, parents, trained = sequence
        count, had = len(read), self.slots
        if parents is None:
            parents = np.arange(-1, count - 1)
        roots = parents < 0
        assert not (roots & trained).any(), "a token in the loss has no context"
        assert (parents < np.arange(count)).all(), "a token precedes its parent"
        cuts = roots[:-1] | (parents[1:] != np.arange(count - 1)) | (trained[1:] != trained[:-1])
        slots, nodes = np.full((2, count), -1)
        for first, end in pairwise([*(np.flatnonzero(cuts) + 1).tolist(), count]):
            if (parent := int(parents[first])) < 0:
                continue
            inputs = np.concatenate([read[parent : parent + 1], read[first : end - 1]])
            node, known = int(nodes[parent]), 0
            if self._share:
                node, known = self._follow(node, inputs, nodes[first:end])
            own = first if trained[first] else first + known  # from here on, the run has slots of its own
            slots[first:own] = nodes[first:own]
            if own < end:
                self._runs.append((start + own, end - own, int(slots[parent if own == first else own - 1])))
                slots[own:end] = np.arange(self.slots, self.slots + end - own)
                self.slots += end - own
            if self._share and (new := first + known) < end:
                nodes[new:end] = slots[new:end]
                self._branches[node, int(inputs[known])] = len(self._chains)
                self._firsts.append(int(slots[new]))
                self._chains.append(inputs[known:])
        return self.slots - had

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
            differ = np.flatnonzero(theirs != inputs[known : known + len(theirs)])
            if not (same := int(differ[0]) if len(differ) else len(theirs)):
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
