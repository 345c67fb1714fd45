"""Which ranks and vLLM workers take part in a weight sync, and through which endpoint each worker receives."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import torch

from megarl.resharding.boxes import Shards
from megarl.resharding.plan import ReshardPlan, Worker, make_plan
from megarl.resharding.steps import EndpointRound
from megarl.rollout.weight_sync.group import Rendezvous
from megarl.rollout.weight_sync.inbox import Address
from megarl.rollout.weight_sync.receiver import Assignment
from megarl.rollout.weight_sync.transfer import Place, WeightTransferError, WorkerLayout

CPU_ROUND_BYTES = 16 * 2**20  # an inbox holds two rounds for the whole run, and larger ones copy no faster


@dataclass(frozen=True)
class Topology:
    """The processes that take part in a sync, and their endpoints in its all-to-all."""

    rank_shards: list[Shards]  # what each rank can send
    workers: list[WorkerLayout]  # of all engines; a worker's index in this list is its number
    worker_numbers: dict[int, list[int]]  # engine index -> the numbers of the engine's workers
    worker_endpoints: list[int]  # by worker number
    endpoint_places: list[Place]  # first the ranks, then the workers that are endpoints themselves

    @classmethod
    def of(
        cls,
        rank_places: list[Place],
        rank_shards: list[Shards],
        engines: dict[int, list[WorkerLayout]],
        colocated: bool,
    ) -> Topology:
        """Number the workers of `engines`, which are by engine index, and assign each worker an endpoint."""
        workers: list[WorkerLayout] = []
        worker_numbers: dict[int, list[int]] = {}
        for index, layouts in engines.items():
            worker_numbers[index] = list(range(len(workers), len(workers) + len(layouts)))
            workers += layouts

        worker_places = [worker.place for worker in workers]
        worker_endpoints = assign_endpoints(rank_places, worker_places, colocated)
        endpoint_places = list(rank_places)
        for place, endpoint in zip(worker_places, worker_endpoints, strict=True):
            if endpoint >= len(rank_places):
                endpoint_places.append(place)
        return cls(rank_shards, workers, worker_numbers, worker_endpoints, endpoint_places)

    @property
    def rank_count(self) -> int:
        return len(self.rank_shards)

    def plan(self, tensors: Shards, dtypes: dict[str, torch.dtype], round_bytes: int) -> ReshardPlan:
        """Plan the transfer of `tensors` from the ranks to the workers, with at most `round_bytes` for each endpoint
        in a round, and at most CPU_ROUND_BYTES if no rank or worker has a GPU."""
        if not any(place.gpu for place in (*self.endpoint_places, *(worker.place for worker in self.workers))):
            round_bytes = min(round_bytes, CPU_ROUND_BYTES)
        itemsizes = {name: dtype.itemsize for name, dtype in dtypes.items()}
        engines = [
            [Worker(self.workers[number].shards, itemsizes, self.worker_endpoints[number]) for number in numbers]
            for numbers in self.worker_numbers.values()
        ]
        nodes = [place.node for place in self.endpoint_places]
        return make_plan(tensors, self.rank_shards, engines, nodes, round_bytes)

    def engine_dtypes(self) -> dict[str, torch.dtype]:
        """Return the dtype in which the workers hold each tensor. Raises WeightTransferError if two disagree."""
        dtypes: dict[str, torch.dtype] = {}
        for worker in self.workers:
            for name in worker.shards:
                if dtypes.setdefault(name, worker.dtypes[name]) != worker.dtypes[name]:
                    raise WeightTransferError(f"engines hold {name} in different dtypes; run them on equal hardware")
        return dtypes

    def assignments(
        self,
        steps: dict[int, list[EndpointRound]],
        addresses: list[dict[int, Address]],
        rendezvous: Rendezvous | None,
        only_adapters: bool,
    ) -> dict[int, list[Assignment]]:
        """Return, by engine index, each worker's steps and the inbox or process group that it receives from.

        `steps` is indexed by endpoint, and `addresses` by rank and then by worker number.
        """

        def assignment(number: int) -> Assignment:
            """Return the part of the plan for the worker with this number, and how that worker connects."""
            endpoint = self.worker_endpoints[number]
            via = rendezvous if rendezvous and endpoint >= self.rank_count else addresses[endpoint][number]
            worker_steps = [step.of_worker(number) for step in steps[endpoint]]
            return Assignment(number, endpoint, worker_steps, via, only_adapters)

        return {index: [assignment(number) for number in numbers] for index, numbers in self.worker_numbers.items()}


def assign_endpoints(ranks: Sequence[Place], workers: Sequence[Place], colocated: bool) -> list[int]:
    """Return each worker's endpoint: the rank whose inbox it reads, or a number of its own after those of the ranks.

    NCCL refuses two members on one GPU, so a worker on a rank's GPU reads that rank's inbox. The ranks of a node also
    take turns to serve those of its workers that share a GPU with another worker, that have a GPU while the ranks have
    none, or that are colocated and have no GPU.
    """
    endpoints = []
    next_endpoint = len(ranks)
    inbox_turns = Counter[str]()  # node -> how many of its workers have been assigned to its ranks in turn
    workers_per_place = Counter(workers)
    for worker in workers:
        node_ranks = [rank for rank, place in enumerate(ranks) if place.node == worker.node]
        same_gpu_ranks = [rank for rank in node_ranks if worker.gpu and ranks[rank].gpu == worker.gpu]
        if not node_ranks:
            reads_inbox = False
        elif worker.gpu:
            reads_inbox = workers_per_place[worker] > 1 or not ranks[node_ranks[0]].gpu
        else:
            reads_inbox = colocated

        if same_gpu_ranks:
            endpoints.append(same_gpu_ranks[0])
        elif reads_inbox:
            endpoints.append(node_ranks[inbox_turns[worker.node] % len(node_ranks)])
            inbox_turns[worker.node] += 1
        else:
            endpoints.append(next_endpoint)
            next_endpoint += 1
    return endpoints
