"""Computes the resharding plan: which rank sends which slice to which engine worker, in which round.

Planning is a pure function. A round is one all-to-all among *endpoints*. The ranks are endpoints 0 to n - 1. A worker
that shares a rank's GPU receives through that rank; every other worker is an endpoint of its own.
"""

import itertools
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from megarl.resharding.boxes import Box, Shards

ALIGNMENT = 16  # bytes; the offset and size of every slice in a buffer are multiples of this


class CoverageError(ValueError):
    """The shards of the learner or of an engine leave a gap in a tensor, or overlap."""


class Worker(NamedTuple):
    """The shards that one engine worker needs, and the endpoint through which it receives them."""

    shards: Shards
    itemsizes: dict[str, int]  # tensor -> bytes per element
    endpoint: int


class Transfer(NamedTuple):
    """A slice of a tensor that one rank sends to one worker."""

    tensor: str
    box: Box
    size: int  # bytes, aligned
    rank: int  # the sender
    worker: int  # the receiver's number, counted through all engines
    endpoint: int  # the receiver's endpoint


@dataclass(frozen=True)
class ReshardPlan:
    """All transfers of a weight sync, round by round."""

    rounds: list[list[Transfer]]
    nodes: Sequence[str]  # the node of each endpoint


class _Piece(NamedTuple):
    """The intersection of a worker's shard with a shard of the learner. It has no sender yet."""

    worker: int  # the worker's index within its engine
    box: Box
    size: int  # bytes, aligned
    holders: tuple[int, ...]  # the ranks that hold the learner's shard, in ascending order


_Unit = tuple[str, list[_Piece]]  # a tensor's name, and the pieces of it that an engine's workers get in one round
_Holders = dict[str, dict[Box, tuple[int, ...]]]  # tensor -> shard -> the ranks that hold the shard


class _EngineQueue(NamedTuple):
    """The units of one engine that are in no round yet."""

    units: deque[_Unit]
    first_worker: int  # the number of the engine's first worker, counted through all engines
    endpoints: list[int]  # of each of the engine's workers


def make_plan(
    tensors: Shards, ranks: Sequence[Shards], engines: Sequence[Sequence[Worker]], nodes: Sequence[str], limit: int
) -> ReshardPlan:
    """Plan which rank sends which slice to which engine worker, in rounds in which no endpoint sends or receives more
    than `limit` bytes (unless a single row is larger).

    `tensors` has the whole box of each tensor, `ranks` the shards of each rank, and `nodes` the node of each endpoint.
    Raises CoverageError unless the learner's shards, and those of each engine, cover every tensor exactly once.

    An engine gets one layer after another, and all of its workers complete a tensor in the same round: a worker
    then stages one layer at a time, and quantisation can all-reduce over the engine. Each engine starts at a different
    layer, so that all pipeline stages send at once.
    """
    holders = _find_holders(tensors, ranks)
    queues = _engine_queues(tensors, holders, engines, limit)
    builder = _RoundBuilder(nodes, limit)
    rounds = []
    while queues := [queue for queue in queues if queue.units]:
        for units, first_worker, endpoints in queues:
            while units and builder.try_add(units[0], first_worker, endpoints):
                units.popleft()
        rounds.append(builder.end_round())
        queues.sort(key=lambda queue: -len(queue.units))  # engines that had to wait go first
    return ReshardPlan(rounds, nodes)


def _engine_queues(
    tensors: Shards, holders: _Holders, engines: Sequence[Sequence[Worker]], limit: int
) -> list[_EngineQueue]:
    """Return a queue for each engine, with everything that its workers need, layer by layer.

    Engine i of n starts at the layer that is about i / n of the way through the model's bytes, and wraps around.
    """
    layers_cache: list[tuple[object, list[list[_Unit]]]] = []  # engines with equal shards get the same units
    queues = []
    first_worker = 0
    for index, workers in enumerate(engines):
        endpoints = [worker.endpoint for worker in workers]
        worker_limit = limit // max(Counter(endpoints).values(), default=1)  # workers of one endpoint share its limit
        key = worker_limit, [(worker.shards, worker.itemsizes) for worker in workers]
        layers = next((cached_layers for cached_key, cached_layers in layers_cache if cached_key == key), None)
        if layers is None:
            layers = _units_by_layer(tensors, holders, workers, worker_limit)
            layers_cache.append((key, layers))
        start = _layer_at(layers, index / len(engines))
        units = deque(itertools.chain(*layers[start:], *layers[:start]))
        queues.append(_EngineQueue(units, first_worker, endpoints))
        first_worker += len(workers)
    return queues


def _find_holders(tensors: Shards, ranks: Sequence[Shards]) -> _Holders:
    """Return, for each distinct shard of each tensor, the ranks that hold it. Raises CoverageError if a rank holds an
    unknown tensor, or if the shards don't cover a tensor exactly once."""
    holders: dict[str, dict[Box, list[int]]] = {name: defaultdict(list) for name in tensors}
    for rank, shards in enumerate(ranks):
        for name, box in shards.items():
            if name not in holders:
                raise CoverageError(f"rank {rank} holds {name}, which the model doesn't have")
            holders[name][box].append(rank)
    for name, ranks_by_box in holders.items():
        if not _covers_exactly_once(tensors[name], frozenset(ranks_by_box)):
            raise CoverageError(f"the learner's shards don't cover {name} exactly once")
    return {
        name: {box: tuple(box_ranks) for box, box_ranks in ranks_by_box.items()}
        for name, ranks_by_box in holders.items()
    }


@lru_cache(maxsize=256)
def _covers_exactly_once(whole: Box, boxes: frozenset[Box]) -> bool:
    """Return whether the boxes partition `whole`: they lie within it, and each of its elements is in exactly one."""
    return (
        sum(box.numel for box in boxes) == whole.numel
        and all(box & whole == box for box in boxes)
        and not any((first & second).numel for first, second in itertools.combinations(boxes, 2))
    )


def _units_by_layer(tensors: Shards, holders: _Holders, workers: Sequence[Worker], limit: int) -> list[list[_Unit]]:
    """Split what one engine's workers need into units, each a part of one tensor that fits `limit` bytes a worker, and
    return the units of each layer. Raises CoverageError unless the workers' shards cover every tensor exactly once.

    The layers are sorted by the lowest rank that holds a part of them. That is the order of the pipeline stages, in
    which the virtual stages of one stage follow each other.
    """
    layers: dict[str, list[_Unit]] = defaultdict(list)
    for name, whole in tensors.items():
        worker_boxes = {index: worker.shards[name] for index, worker in enumerate(workers) if name in worker.shards}
        if not _covers_exactly_once(whole, frozenset(worker_boxes.values())):
            raise CoverageError(f"an engine's shards don't cover {name} exactly once")
        pieces = []
        for index, worker_box in worker_boxes.items():
            for learner_box, ranks in holders[name].items():
                overlap = worker_box & learner_box
                if overlap.numel:
                    size = _aligned(overlap.numel * workers[index].itemsizes[name])
                    pieces.append(_Piece(index, overlap, size, ranks))
        layer_name = ".".join(name.split(".")[:3])  # such as model.layers.7
        layers[layer_name] += [(name, parts) for parts in _split_to_fit(pieces, workers, name, limit)]
    return sorted(layers.values(), key=lambda units: min(piece.holders[0] for _, pieces in units for piece in pieces))


def _layer_at(layers: list[list[_Unit]], fraction: float) -> int:
    """Return the index of the layer that begins nearest to this fraction of all layers' bytes. The end of the last
    layer counts too, with the index `len(layers)`."""
    sizes = (sum(piece.size for _, pieces in units for piece in pieces) for units in layers)
    starts = list(itertools.accumulate(sizes, initial=0))
    return min(range(len(starts)), key=lambda layer: abs(starts[layer] - fraction * starts[-1]))


def _split_to_fit(pieces: list[_Piece], workers: Sequence[Worker], name: str, limit: int) -> Iterator[list[_Piece]]:
    """Yield the pieces of the tensor `name` in portions, one for each round, in which no worker receives and no set of
    holders sends more than `limit` bytes. Pieces that fit already are yielded as one portion.

    Every piece is split into equally many parts, so that each round keeps all senders and receivers busy.
    """
    loads = Counter[object]()  # bytes, by receiving worker and by set of holders
    for piece in pieces:
        loads[piece.worker] += piece.size
        loads[piece.holders] += piece.size
    largest_load = max(loads.values())
    if largest_load <= limit:
        yield pieces
        return
    part_count = _ceil_div(largest_load * 9, limit * 8)  # with a margin of an eighth, since parts differ by a row
    for part_index in range(part_count):
        parts = []
        for piece in pieces:
            shape = piece.box.shape
            axis = 1 if shape[1] >= 8 * part_count else shape.index(max(shape))  # the rows, or else the longest axis
            box = piece.box.part(axis, part_index, part_count)
            if box.numel:
                parts.append(piece._replace(box=box, size=_aligned(box.numel * workers[piece.worker].itemsizes[name])))
        yield parts


def _aligned(size: int) -> int:
    """Round a size in bytes up to a multiple of ALIGNMENT."""
    return _ceil_div(size, ALIGNMENT) * ALIGNMENT


def _ceil_div(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)


class _RoundBuilder:
    """Fills one round after another with transfers, and chooses the rank that sends each piece."""

    def __init__(self, nodes: Sequence[str], limit: int) -> None:
        self._nodes = nodes
        self._limit = limit
        self._nearest: dict[tuple[tuple[int, ...], int], Sequence[int]] = {}  # (holders, endpoint) -> nearest holders
        self._total_sent = [0] * len(nodes)  # bytes that each rank sends in all rounds so far
        # The current round's transfers, and the bytes that each endpoint sends and receives in that round.
        self._transfers: list[Transfer] = []
        self._sent = [0] * len(nodes)
        self._received = [0] * len(nodes)

    def try_add(self, unit: _Unit, first_worker: int, endpoints: list[int]) -> bool:
        """Add all pieces of a unit to the current round, each sent by the least loaded of its nearest holders.

        Return False and add nothing if an endpoint would send or receive more than the limit. The limit doesn't apply
        to the first unit that an endpoint sends or receives in a round.
        """
        name, pieces = unit
        sent = self._sent.copy()
        received = self._received.copy()
        total_sent = self._total_sent.copy()
        transfers = []
        for worker, box, size, holders in pieces:
            endpoint = endpoints[worker]
            nearest = self._nearest.get((holders, endpoint)) or self._find_nearest(holders, endpoint)
            rank = nearest[0] if len(nearest) == 1 else min(nearest, key=lambda rank: (sent[rank], total_sent[rank]))
            total_sent[rank] += size
            received[endpoint] += size
            if rank != endpoint:  # otherwise the rank packs the piece straight into its own inbox
                sent[rank] += size
                if sent[rank] > self._limit and self._sent[rank]:
                    return False
            if received[endpoint] > self._limit and self._received[endpoint]:
                return False
            transfers.append(Transfer(name, box, size, rank, first_worker + worker, endpoint))
        self._sent = sent
        self._received = received
        self._total_sent = total_sent
        self._transfers += transfers
        return True

    def end_round(self) -> list[Transfer]:
        """Return the transfers of the current round, and start an empty round."""
        transfers = self._transfers
        self._transfers = []
        self._sent = [0] * len(self._nodes)
        self._received = [0] * len(self._nodes)
        return transfers

    def _find_nearest(self, holders: tuple[int, ...], endpoint: int) -> Sequence[int]:
        """Return and cache the ranks among `holders` that are nearest to an endpoint: the endpoint itself if it is a
        holder, or else the holders on its node, or else all holders."""
        same_node = [rank for rank in holders if self._nodes[rank] == self._nodes[endpoint]]
        self._nearest[holders, endpoint] = [endpoint] if endpoint in holders else (same_node or holders)
        return self._nearest[holders, endpoint]
