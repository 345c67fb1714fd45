"""A weight sync from start to end, on all ranks. Rank 0 commands the engines and compares the checksums; weights pass
through it only as through any other rank."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import torch

from megarl.config.rollout import RolloutConfig
from megarl.models.adapters import is_factor
from megarl.models.weights import Manifest
from megarl.resharding.boxes import Shards, Source, whole_boxes
from megarl.resharding.checksum import Checksum, totals
from megarl.resharding.plan import ALIGNMENT, ReshardPlan, Worker, make_plan
from megarl.resharding.steps import Step, steps_of
from megarl.rollout.engines.messages import CallWorkers
from megarl.rollout.engines.supervisor import Receivers, Supervisor
from megarl.rollout.weight_sync.clock import Clock
from megarl.rollout.weight_sync.group import Group, RankGroup, Rendezvous, SyncGroup
from megarl.rollout.weight_sync.inbox import Inbox
from megarl.rollout.weight_sync.receiver import Assignment
from megarl.rollout.weight_sync.sender import Sender
from megarl.rollout.weight_sync.sources import Alone, FrozenShare, WithFrozen
from megarl.rollout.weight_sync.transfer import (
    CudaIpcError,
    Place,
    Receipt,
    WeightTransferError,
    WorkerLayout,
    WrongWeights,
    listed,
)
from megarl.runtime.distributed.rendezvous import LOOPBACK, on_one_node
from megarl.runtime.phases import get_on
from megarl.workers.background import Background

if TYPE_CHECKING:
    from megarl.learner.mesh import Mesh

Results = dict[int, list[Any]]  # engine -> a value for each of its workers


class PausedEngines:
    """Rank 0's hold on the engines that are paused for a sync. An engine that dies drops out of it."""

    def __init__(
        self, supervisor: Supervisor, background: Background, receivers: Receivers, only_adapters: bool = False
    ) -> None:
        self._supervisor, self._background, self._receivers = supervisor, background, receivers
        self.only_adapters = only_adapters  # whether all of them still hold the frozen weights
        self.config, self.say = supervisor.config.rollout, supervisor.say

    @property
    def host(self) -> str:
        """Rank 0's address, for workers on other nodes."""
        if self.config.placement == "ray" and self._supervisor.nodes:
            return self._supervisor.nodes.invitation.addresses[-1]  # by which the cluster knows this node
        return LOOPBACK if on_one_node() else os.environ["MASTER_ADDR"]

    @property
    def processes(self) -> list[tuple[int, int]]:
        """Each engine's index and the number of its process."""
        return [(replica.index, life) for replica, life in self._receivers.items()]

    def call(self, method: str, arguments: Results | None = None) -> Future[Results]:
        """Have all workers call a method. The future raises WeightTransferError if one fails."""
        command = (lambda index: CallWorkers(method, arguments[index])) if arguments else CallWorkers(method)
        return self._background.start(self._supervisor.command(self._receivers, command))

    def progress(self) -> None:
        """Note that the sync has advanced, so that engines that are busy with it don't count as stalled."""
        get_on()
        for replica in self._supervisor.replicas:
            if replica.reply:
                replica.mark_progress()


@dataclass(frozen=True)
class _Setup:
    """Rank 0's instructions for one attempt."""

    config: RolloutConfig
    engines: dict[int, list[WorkerLayout]] | None  # None: as connected already
    ipc: bool
    only_adapters: bool

    def of_sync(self, shards: Shards) -> Shards:
        return {name: box for name, box in shards.items() if is_factor(name) or not self.only_adapters}

    @property
    def seconds(self) -> float:
        """How long to wait for a worker: less than the supervisor waits for those that this one holds up."""
        return self.config.stall_seconds / 2


class WeightSync:
    """One for each rank. It keeps the plan and the connections for as long as the same engine processes take part."""

    def __init__(self, ranks: Mesh | Alone, manifest: Manifest, clock: Clock) -> None:
        self._ranks, self._tensors, self._clock = ranks, whole_boxes(manifest), clock
        self._manifest = manifest
        self._frozen: FrozenShare | None = None
        self.plan: ReshardPlan | None = None  # of the last sync, on rank 0
        self._connected: object = None  # on rank 0: what the plan was made for
        self._ipc = True
        self._sender: Sender | None = None
        self._inbox: Inbox | None = None
        self._group: Group | None = None
        self._store: object = None
        self._spare: torch.Tensor | None = None  # the last inbox's buffers on the GPU

    def run(self, source: Source, update: PausedEngines | None) -> None:
        """Give the engines of rank 0's `update` the source's weights. Collective.

        Raises WeightTransferError on all ranks unless every engine that is still alive has exactly these weights. An
        attempt that fails because an engine died, or for lack of CUDA IPC, is repeated.
        """
        if self._manifest.folder:
            self._frozen = self._frozen or FrozenShare(self._manifest, self._ranks.rank, self._ranks.world_size)
            source = WithFrozen(source, self._frozen)
        while True:
            before = update.processes if update else []
            try:
                return self._attempt(source, update)
            except WeightTransferError as error:
                self.close()
                advice = None
                if self._ipc and isinstance(error, CudaIpcError):
                    self._ipc, advice = False, "weights go through pinned host memory from now on, which is slower"
                elif update and update.processes != before:
                    advice = "an engine died, so the weight sync is repeated without it"
                if not self._ranks.broadcast(advice):
                    raise
                if update:
                    update.say(f"{error}; {advice}")

    def close(self) -> None:
        for link in (self._group, self._inbox):
            if link:
                link.close()
        self._connected = self._sender = self._inbox = self._group = self._store = None

    def _attempt(self, source: Source, update: PausedEngines | None) -> None:
        clock, setup = self._clock, None
        with clock.during("plan"):
            if update:
                needed = update.processes, update.config, source.device, update.only_adapters
                engines = None if needed == self._connected else update.call("describe").result()
                setup = _Setup(update.config, engines, self._ipc, update.only_adapters)
            setup = self._ranks.broadcast(setup)
            if setup.engines is not None:
                self._connect(source, update, setup)
                self._connected = update and needed
        assert self._sender
        receiving, problem, checksums = update.call("receive") if update else None, None, list[Checksum]()
        try:
            self._sender.send(source, setup.seconds, clock, update.progress if update else lambda: None)
            with clock.during("verify"):
                checksums = self._sender.checksums(source)
            with clock.during("wire"):
                self._sender.drain(setup.seconds)
        except WeightTransferError as error:
            problem = error.prefixed()
            self.close()  # or its workers would wait for the remaining rounds
        with clock.during("wire"):
            of_ranks = self._ranks.collect(checksums)
            receipts = self._agree(problem, receiving)
        with clock.during("verify"):
            difference = _difference([one for rank in of_ranks for one in rank], receipts) if of_ranks else None
            if difference := self._ranks.broadcast(difference):
                raise WrongWeights(difference)
        for part in ("load", "checksum", "repack"):
            seconds = (receipt.seconds.get(part, 0.0) for workers in receipts.values() for receipt in workers)
            clock.seconds[part] += max(seconds, default=0.0)

    def _connect(self, source: Source, update: PausedEngines | None, setup: _Setup) -> None:
        """Plan the sync of these engines, and set up the inboxes and the group that it needs."""
        assert setup.engines is not None
        self.close()
        ranks, tensors = self._ranks, setup.of_sync(self._tensors)
        workers = [
            replace(one, shards=setup.of_sync(one.shards)) for engine in setup.engines.values() for one in engine
        ]
        places, shards = zip(*ranks.gather((Place.of(source.device), setup.of_sync(source.boxes))), strict=True)
        endpoints = assign_endpoints(places, [w.place for w in workers], setup.config.placement == "colocated")
        members = [*places, *(w.place for w, at in zip(workers, endpoints, strict=True) if at >= len(places))]
        dtypes, numbers = _dtypes(workers), iter(range(len(workers)))
        numbered = {index: [next(numbers) for _ in engine] for index, engine in setup.engines.items()}
        itemsizes = {name: dtype.itemsize for name, dtype in dtypes.items()}
        engines = [[Worker(workers[i].shards, itemsizes, endpoints[i]) for i in one] for one in numbered.values()]
        plan = make_plan(tensors, shards, engines, [m.node for m in members], setup.config.bucket_mib * 2**20)
        steps = steps_of(plan, range(len(members)) if update else [ranks.rank])
        self.plan = plan if update else None

        own = {i: workers[i].place for i, endpoint in enumerate(endpoints) if endpoint == ranks.rank}
        problem = rendezvous = connecting = None
        try:
            self._open_inbox(steps[ranks.rank], source.device, own, setup.ipc)
        except WeightTransferError as error:
            problem = error.prefixed()
        self._agree(problem, None)
        addresses = ranks.collect(self._inbox.addresses if self._inbox else {})
        if update and addresses:
            if len(members) > len(places):
                nccl = all(member.gpu for member in members)
                rendezvous, self._store = Rendezvous.serve(update.host, len(members), nccl, setup.seconds)

            def assignment(i: int) -> Assignment:
                at = endpoints[i]
                via = rendezvous if rendezvous and at >= len(places) else addresses[at][i]
                return Assignment(i, at, [step.of_worker(i) for step in steps[at]], via, setup.only_adapters)

            connecting = update.call("connect", {index: [*map(assignment, one)] for index, one in numbered.items()})
        rendezvous = ranks.broadcast(rendezvous)
        try:
            self._group = SyncGroup(rendezvous, ranks.rank, source.device) if rendezvous else RankGroup(source.device)
        except WeightTransferError as error:
            problem = error.prefixed()
        self._agree(problem, connecting)
        if self._inbox:
            self._inbox.opened()
        assert self._group
        self._sender = Sender(steps[ranks.rank], dtypes, source.device, self._group, self._inbox)

    def _open_inbox(self, steps: list[Step], device: torch.device, workers: dict[int, Place], ipc: bool) -> None:
        if workers:
            gpu, size = Place.of(device).gpu, max([ALIGNMENT, *(step.inbox_size for step in steps)])
            on_gpu = ipc and all(gpu and worker.gpu == gpu for worker in workers.values())
            pinned = all(gpu and worker.gpu for worker in workers.values())
            self._inbox = Inbox(size, device if on_gpu else torch.device("cpu"), workers, pinned, self._spare)
            self._spare = self._inbox.buffers if on_gpu else None

    def _agree(self, problem: WeightTransferError | None, call: Future[Results] | None) -> Results:
        """Wait for rank 0's call and return its results. Raises the first problem of an engine or a rank, on all."""
        problems, results = self._ranks.collect(problem) or [], Results()
        found = [one.prefixed(f"rank {rank}:") for rank, one in enumerate(problems) if one]
        try:
            results = call.result() if call else {}
        except WeightTransferError as error:
            found.insert(0, error.prefixed())
        if first := self._ranks.broadcast(found[:1]):
            raise first[0].prefixed()
        return results


def assign_endpoints(ranks: Sequence[Place], workers: Sequence[Place], colocated: bool) -> list[int]:
    """Return each worker's endpoint: the rank whose inbox it reads, or a number of its own after those of the ranks.

    NCCL refuses two members on one GPU, so a worker that shares its GPU reads an inbox. So does one beside a rank with
    no GPU, and a colocated one without a GPU.
    """
    endpoints, turns, members = [], Counter[str](), len(ranks)
    sharing = Counter(workers)
    for worker in workers:
        beside = [rank for rank, place in enumerate(ranks) if place.node == worker.node]
        same_gpu = [rank for rank in beside if worker.gpu and ranks[rank].gpu == worker.gpu]
        if same_gpu:
            endpoints.append(same_gpu[0])
        elif beside and ((sharing[worker] > 1 or not ranks[beside[0]].gpu) if worker.gpu else colocated):
            endpoints.append(beside[turns[worker.node] % len(beside)])
            turns[worker.node] += 1
        else:
            endpoints.append(members)
            members += 1
    return endpoints


def _dtypes(workers: list[WorkerLayout]) -> dict[str, torch.dtype]:
    dtypes: dict[str, torch.dtype] = {}
    for worker in workers:
        for name in worker.shards:
            if dtypes.setdefault(name, worker.dtypes[name]) != worker.dtypes[name]:
                raise WeightTransferError(f"engines hold {name} in different dtypes; run them on equal hardware")
    return dtypes


def _difference(learner: list[Checksum], receipts: dict[int, list[Receipt]]) -> str | None:
    """Say which tensors of which engine are not the learner's; None if all are."""
    expected = totals(learner)
    if diverged := [name for name, value in expected.items() if value is None]:
        return f"the learner's replicas hold different values of {listed(diverged)}"
    for index, workers in receipts.items():
        found = totals(checksum for receipt in workers for checksum in receipt.checksums)
        if wrong := [name for name, value in expected.items() if found.get(name) != value]:
            return f"rollout engine {index}: checksums differ from the learner's for {listed(wrong)}"
    return None
