"""The resharding plan: which rank sends which slice to which engine worker, in which round. A pure function.

A round is one all-to-all among *endpoints*. The ranks are endpoints 0 to n - 1. A worker that shares a rank's GPU
receives through that rank; every other worker is an endpoint of its own.
"""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from megarl.resharding.boxes import Box, Shards

ALIGNMENT = 16  # bytes, of a slice in a buffer


class CoverageError(ValueError):
    """The shards of the learner or of an engine leave a gap in a tensor, or overlap."""


class Worker(NamedTuple):
    shards: Shards
    itemsizes: dict[str, int]  # bytes of an element of each tensor
    endpoint: int


class Transfer(NamedTuple):
    tensor: str
    box: Box
    size: int  # bytes, aligned
    rank: int
    worker: int  # counted through all engines
    endpoint: int


@dataclass(frozen=True)
class ReshardPlan:
    rounds: list[list[Transfer]]
    nodes: Sequence[str]  # of each endpoint


class _Piece(NamedTuple):
    """The intersection of a worker's shard with a shard that these ranks hold."""

    worker: int  # within its engine
    box: Box
    size: int
    holders: tuple[int, ...]


_Unit = tuple[str, list[_Piece]]  # what an engine's workers get of one tensor in one round
_Holders = dict[str, dict[Box, tuple[int, ...]]]


def make_plan(
    tensors: Shards, ranks: Sequence[Shards], engines: Sequence[Sequence[Worker]], nodes: Sequence[str], limit: int
) -> ReshardPlan:
    """Plan a sync of these whole tensors, in rounds in which no endpoint sends or receives more than `limit` bytes
    (unless a single row is larger). Raises CoverageError.

    An engine gets one layer after another, and all of its workers complete a tensor in the same round: a worker
    then stages one layer at a time, and quantisation can all-reduce over the engine. Each engine starts at another
    layer, so that all pipeline stages send at once.
    """
    holders = _holders(tensors, ranks)
    router, known = _Router(nodes, limit), list[tuple[object, list[list[_Unit]]]]()
    queues, first = [], 0
    for index, workers in enumerate(engines):
        room = limit // max(Counter(worker.endpoint for worker in workers).values(), default=1)
        kind = room, [(worker.shards, worker.itemsizes) for worker in workers]
        layers = next((layers for other, layers in known if other == kind), None)
        if layers is None:
            known.append((kind, layers := _layers(tensors, holders, workers, room)))
        start = _layer_at(layers, index / len(engines))
        units = deque(itertools.chain(*layers[start:], *layers[:start]))
        queues.append((units, first, [worker.endpoint for worker in workers]))
        first += len(workers)
    rounds = []
    while queues := [queue for queue in queues if queue[0]]:
        for units, first, endpoints in queues:
            while units and router.add(units[0], first, endpoints):
                units.popleft()
        rounds.append(router.end_round())
        queues.sort(key=lambda queue: -len(queue[0]))  # engines that had to wait go first
    return ReshardPlan(rounds, nodes)


def _holders(tensors: Shards, ranks: Sequence[Shards]) -> _Holders:
    found: dict[str, dict[Box, list[int]]] = {name: defaultdict(list) for name in tensors}
    for rank, shards in enumerate(ranks):
        for name, box in shards.items():
            if name not in found:
                raise CoverageError(f"rank {rank} holds {name}, which the model doesn't have")
            found[name][box].append(rank)
    for name, boxes in found.items():
        if not _tiles(tensors[name], frozenset(boxes)):
            raise CoverageError(f"the learner's shards don't cover {name} exactly once")
    return {name: {box: tuple(holders) for box, holders in boxes.items()} for name, boxes in found.items()}


@lru_cache(maxsize=256)
def _tiles(whole: Box, boxes: frozenset[Box]) -> bool:
    """Whether every element of `whole` is in exactly one of the boxes."""
    return (
        sum(box.numel for box in boxes) == whole.numel
        and all(box & whole == box for box in boxes)
        and not any((a & b).numel for a, b in itertools.combinations(boxes, 2))
    )


def _layers(tensors: Shards, holders: _Holders, workers: Sequence[Worker], room: int) -> list[list[_Unit]]:
    """Return the units of each layer of an engine, by pipeline stage: a stage's virtual stages follow each other."""
    layers: dict[str, list[_Unit]] = defaultdict(list)
    for name, whole in tensors.items():
        wanted = [(i, worker.shards[name]) for i, worker in enumerate(workers) if name in worker.shards]
        if not _tiles(whole, frozenset(box for _, box in wanted)):
            raise CoverageError(f"an engine's shards don't cover {name} exactly once")
        pieces = [
            _Piece(i, common, _aligned(common.numel * workers[i].itemsizes[name]), ranks)
            for i, box in wanted
            for held, ranks in holders[name].items()
            if (common := box & held).numel
        ]
        layers[".".join(name.split(".")[:3])] += ((name, part) for part in _cut(pieces, workers, name, room))
    return sorted(layers.values(), key=lambda units: min(piece.holders[0] for _, pieces in units for piece in pieces))


def _layer_at(layers: list[list[_Unit]], share: float) -> int:
    """Return the layer that begins nearest to this share of the bytes."""
    sizes = (sum(piece.size for _, pieces in units for piece in pieces) for units in layers)
    starts = list(itertools.accumulate(sizes, initial=0))
    return min(range(len(starts)), key=lambda layer: abs(starts[layer] - share * starts[-1]))


def _cut(pieces: list[_Piece], workers: Sequence[Worker], name: str, room: int) -> Iterator[list[_Piece]]:
    """Cut every piece into equally many parts, so that each round keeps all senders and receivers busy."""
    loads = Counter[object]()
    for piece in pieces:
        loads[piece.worker] += piece.size
        loads[piece.holders] += piece.size
    if (most := max(loads.values())) <= room:
        yield pieces
        return
    count = -(-most * 9 // (room * 8))  # parts differ by a row
    for index in range(count):
        parts = []
        for piece in pieces:
            shape = piece.box.shape
            axis = 1 if shape[1] >= 8 * count else shape.index(max(shape))
            if (box := piece.box.part(axis, index, count)).numel:
                parts.append(piece._replace(box=box, size=_aligned(box.numel * workers[piece.worker].itemsizes[name])))
        yield parts


def _aligned(size: int) -> int:
    return -(-size // ALIGNMENT) * ALIGNMENT


class _Router:
    """Fills one round after another, and chooses a sender for each piece."""

    def __init__(self, nodes: Sequence[str], limit: int) -> None:
        self._nodes, self._limit = nodes, limit
        self._nearest: dict[tuple[tuple[int, ...], int], Sequence[int]] = {}
        self._total = [0] * len(nodes)  # bytes that each rank sends in all rounds so far
        self._transfers: list[Transfer] = []
        self._sent, self._received = [0] * len(nodes), [0] * len(nodes)  # in this round

    def add(self, unit: _Unit, first_worker: int, endpoints: list[int]) -> bool:
        """Add a unit to the round, if it fits; an idle endpoint takes any."""
        name, pieces = unit
        sent, received, total, transfers = self._sent.copy(), self._received.copy(), self._total.copy(), []
        for worker, box, size, holders in pieces:
            endpoint = endpoints[worker]
            nearest = self._nearest.get((holders, endpoint)) or self._find_nearest(holders, endpoint)
            rank = nearest[0] if len(nearest) == 1 else min(nearest, key=lambda rank: (sent[rank], total[rank]))
            total[rank] += size
            received[endpoint] += size
            if rank != endpoint:  # else it is packed straight into the inbox
                sent[rank] += size
                if sent[rank] > self._limit and self._sent[rank]:
                    return False
            if received[endpoint] > self._limit and self._received[endpoint]:
                return False
            transfers.append(Transfer(name, box, size, rank, first_worker + worker, endpoint))
        self._sent, self._received, self._total = sent, received, total
        self._transfers += transfers
        return True

    def end_round(self) -> list[Transfer]:
        transfers, self._transfers = self._transfers, []
        self._sent, self._received = [0] * len(self._nodes), [0] * len(self._nodes)
        return transfers

    def _find_nearest(self, holders: tuple[int, ...], endpoint: int) -> Sequence[int]:
        """Return the holder on the endpoint's GPU, else those on its node, else all."""
        on_node = [rank for rank in holders if self._nodes[rank] == self._nodes[endpoint]]
        self._nearest[holders, endpoint] = [endpoint] if endpoint in holders else on_node or holders
        return self._nearest[holders, endpoint]
