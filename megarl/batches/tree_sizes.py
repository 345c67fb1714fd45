"""Count the tokens of prefix trees without building each one: a plan tries many selections of the same sequences."""

from collections.abc import Iterable, Iterator

import numpy as np

from megarl.batch import Contexts
from megarl.batches.prefix_tree import PrefixTree, branches_of
from megarl.batches.samples import Sequences


class TreeSizes:
    """Builds one tree of all `members`, and cuts its nodes into spans that a sequence reads entirely or not at all.

    In any tree, a sequence needs a slot for each prediction in its loss, and for each other node that it reads first.
    Only the few spans that several sequences read make that number depend on the sequences before it.
    """

    def __init__(self, sequences: Sequences, members: list[int]) -> None:
        tree = PrefixTree()
        runs = [_runs(tree.place(one), one.trained) for one in map(sequences.contexts, members)]
        firsts, ends, trained = map(np.concatenate, zip(*runs, strict=True))
        readers = np.repeat(members, [len(own[0]) for own in runs])
        fixed = np.zeros(max(members) + 1, np.int64)
        np.add.at(fixed, readers, (ends - firsts) * trained)

        edges = np.union1d(firsts, ends)
        first_spans, end_spans = edges.searchsorted(firsts), edges.searchsorted(ends)
        counts = end_spans - first_spans
        run = np.repeat(np.arange(len(counts)), counts)
        spans = np.arange(len(run)) + (end_spans - counts.cumsum())[run]
        first_reads = np.unique(readers[run] * len(edges) + spans, return_index=True)[1]
        run, spans = run[first_reads], spans[first_reads]
        readers, tokens = readers[run], np.diff(edges)[spans] * ~trained[run]

        is_common = np.bincount(spans)[spans] > 1
        np.add.at(fixed, readers, tokens * ~is_common)
        self._fixed: list[int] = fixed.tolist()
        self._common: dict[int, dict[int, int]] = {i: {} for i in members}  # sequence -> span -> tokens, if it is first
        for i, span, count in np.stack([readers, spans, tokens], 1)[is_common].tolist():
            self._common[i][span] = count

    def added(self, selection: Iterable[int]) -> Iterator[int]:
        """Yield what `PrefixTree.add` would return for each of these sequences, in a tree of them alone."""
        seen: set[int] = set()
        for i in selection:
            yield self._fixed[i] + sum(tokens for span, tokens in self._common[i].items() if span not in seen)
            seen.update(self._common[i])


def unshared_rows(sequence: Contexts) -> tuple[int, ...]:
    """Return the length of each context that no other continues, as `Segments.rows` of a tree that shares nothing."""
    branches = branches_of(sequence)
    firsts, _, parents = np.array(branches, np.int64).reshape(-1, 3).T
    ahead: list[int] = []  # the predictions that lead to each branch
    for parent, of in zip(parents.tolist(), (firsts.searchsorted(parents, "right") - 1).tolist(), strict=True):
        is_root = of < 0 or parent >= branches[of].end
        ahead.append(0 if is_root else ahead[of] + parent + 1 - branches[of].first)
    continued = {*parents.tolist()}
    return tuple(ahead[i] + end - first for i, (first, end, _) in enumerate(branches) if end - 1 not in continued)


def _runs(nodes: np.ndarray, trained: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the first node and the end of each run of consecutive nodes, and whether the run is in the loss."""
    cuts = np.flatnonzero((nodes[1:] != nodes[:-1] + 1) | (nodes[:-1] < 0) | (trained[1:] != trained[:-1]))
    firsts, lasts = cuts + 1, np.append(cuts, len(nodes) - 1)[1:]
    predicts = nodes[firsts] >= 0
    return nodes[firsts[predicts]], nodes[lasts[predicts]] + 1, trained[firsts[predicts]]
