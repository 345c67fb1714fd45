"""Rank 0 sends the engines' routes to the ranks: each gets its own sequences, and only its pipeline stage's layers.

The routes of a step can take tens of GiB. They travel as small tensors, so no rank holds a second copy of them.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from megarl.batch import Batch
from megarl.batches.batching import Plan
from megarl.batches.samples import SelectedSamples, Sequences
from megarl.learner.mesh import Mesh
from megarl.learner.model import Stage
from megarl.learner.modules.routing import mixtures
from megarl.runtime.phases import report_progress

_BLOCK_TOKENS = 2**15  # a block of sequences ends once it has the routes of this many tokens
_Layers = tuple[int, ...]


@dataclass(frozen=True)
class RouteSizes:
    """What the ranks need to know before they receive a step's routes."""

    tokens: np.ndarray  # i64[S], the tokens of each sequence that the engine has routed
    dtype: np.dtype

    @classmethod
    def of(cls, sequences: Sequences) -> RouteSizes | None:
        """Return None if no sequence has an engine's routes."""
        if not isinstance(sequences, SelectedSamples):
            return None
        routes = [sequences.sample(i).routes for i in range(len(sequences.lengths))]
        if not (dtypes := {rows.dtype for rows in routes if rows is not None}):
            return None
        return cls(np.array([0 if rows is None else len(rows) for rows in routes]), np.result_type(*dtypes))

    def blocks(self, numbers: Tensor) -> Iterator[list[tuple[int, int]]]:
        """Cut a replica's sequences into blocks of (place in its batch, number in the step)."""
        block, tokens = [], 0
        for place, number in enumerate(numbers.tolist()):
            block += [(place, number)] * bool(self.tokens[number])
            if (tokens := tokens + self.tokens[number]) >= _BLOCK_TOKENS:
                yield block
                block, tokens = [], 0
        if block:
            yield block


def scatter_routes(
    mesh: Mesh, model: Stage, plan: Plan, sizes: RouteSizes, sequences: Sequences | None, batch: Batch
) -> Tensor:
    """Return the routes of this rank's `batch` as `Routes.of_tokens` has them. Collective; only rank 0 has `sequences`.

    The ranks that need the same routes form a chain, in which each passes every block on to the next.
    """
    own_layers, topk = tuple(layer.layer_number - 1 for layer in mixtures(model)), model.config.moe_router_topk
    chains: dict[tuple[int, _Layers], list[int]] = {}
    for rank, replica_and_layers in enumerate(mesh.gather((mesh.dp_rank, own_layers))):
        chains.setdefault(replica_and_layers, []).append(rank)
    chain = chains[mesh.dp_rank, own_layers]
    place_in_chain = chain.index(mesh.rank)
    aligned = np.full((len(batch.tokens), len(own_layers), topk), -1, np.int16)

    def new_block(block: list[tuple[int, int]], layers: _Layers) -> tuple[np.ndarray, list[np.ndarray]]:
        """Return the memory for a block, and each sequence's part of it."""
        ends = np.cumsum([sizes.tokens[number] for _, number in block])
        whole = np.empty((ends[-1], len(layers), topk), sizes.dtype)
        return whole, np.split(whole, ends[:-1])

    def take_in(block: list[tuple[int, int]], whole: np.ndarray, parts: list[np.ndarray]) -> None:
        for successor in chain[place_in_chain + 1 :][:1]:
            dist.send(_bytes(whole), successor, mesh.control)
        for (place, _), rows in zip(block, parts, strict=True):
            _align(aligned, rows, batch, place)
        report_progress()

    if mesh.rank == 0:
        assert isinstance(sequences, SelectedSamples)
        for replica in range(mesh.dp_size):
            stages = {layers: ranks[0] for (dp_rank, layers), ranks in chains.items() if dp_rank == replica and layers}
            for block in sizes.blocks(plan.numbers(replica)):
                for layers, first_rank in stages.items():
                    whole, parts = new_block(block, layers)
                    for (_, number), part in zip(block, parts, strict=True):
                        rows = sequences.sample(number).routes
                        assert rows is not None and rows.shape[1] == model.config.num_layers, "routes of another model"
                        # In any other mode, take would write to a buffer first.
                        rows.astype(sizes.dtype, copy=False).take(layers, axis=1, out=part, mode="clip")
                    if first_rank == 0:
                        take_in(block, whole, parts)
                    else:
                        dist.send(_bytes(whole), first_rank, mesh.control)
                report_progress()
    elif own_layers:
        for block in sizes.blocks(plan.numbers(mesh.dp_rank)):
            whole, parts = new_block(block, own_layers)
            dist.recv(_bytes(whole), chain[place_in_chain - 1] if place_in_chain else 0, mesh.control)
            take_in(block, whole, parts)
    return torch.from_numpy(aligned)


def _bytes(array: np.ndarray) -> Tensor:
    return torch.from_numpy(array.view(np.uint8))  # gloo has no uint16


def _align(aligned: np.ndarray, rows: np.ndarray, batch: Batch, place: int) -> None:
    """Write a sequence's routes, which the engine gives by input token, at the tokens that those inputs predict.

    Tokens beyond them keep a free choice.
    """
    start, end = batch.cu_seqlens[place : place + 2].tolist()
    most = end - start - (batch.parents is None)  # branches have filler for the tokens that nothing reads
    assert len(rows) <= most, "routes of another sequence"
    if batch.parents is None:
        aligned[start + 1 : start + 1 + len(rows)] = rows
    else:
        parents = batch.parents.numpy()[start:end]
        known = np.flatnonzero((parents >= 0) & (parents < len(rows)))
        aligned[start + known] = rows[parents[known]]
