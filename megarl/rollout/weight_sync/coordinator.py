"""Runs a weight sync from start to end, on all ranks.

Rank 0 commands the engines and compares the checksums. The weights are never gathered on rank 0: it sends and forwards
slices like any other rank.
"""

import os
import socket
from concurrent.futures import Future
from dataclasses import dataclass, replace
from itertools import chain
from typing import TYPE_CHECKING, Any

import torch

from megarl.config.rollout import RolloutConfig
from megarl.models.adapters import is_factor
from megarl.models.weights import Manifest
from megarl.resharding.boxes import Shards, Source, whole_boxes
from megarl.resharding.checksum import Checksum, totals
from megarl.resharding.plan import ALIGNMENT, ReshardPlan
from megarl.resharding.steps import EndpointRound, steps_of
from megarl.rollout.engines.messages import CallWorkers
from megarl.rollout.engines.replica import EngineReplica
from megarl.rollout.engines.supervisor import Receivers, Supervisor
from megarl.rollout.weight_sync.clock import Clock
from megarl.rollout.weight_sync.group import Group, RankGroup, Rendezvous, SyncGroup
from megarl.rollout.weight_sync.inbox import Inbox
from megarl.rollout.weight_sync.sender import Sender
from megarl.rollout.weight_sync.sources import FrozenShards, SingleRank, WithFrozen
from megarl.rollout.weight_sync.topology import Topology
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
from megarl.runtime.messages.log import CORRECTED, warning
from megarl.runtime.phases import report_progress
from megarl.workers.background import Background

if TYPE_CHECKING:
    from megarl.learner.mesh import Mesh

Results = dict[int, list[Any]]  # engine index -> a value for each of the engine's workers


class PausedEngines:
    """Rank 0's handle on the engines that are paused for a weight sync. An engine that dies is dropped from the set."""

    def __init__(
        self, supervisor: Supervisor, background: Background, receivers: Receivers, only_adapters: bool = False
    ) -> None:
        """`only_adapters` says that every engine still holds the frozen weights, so that only adapters are sent."""
        self._supervisor = supervisor
        self._background = background
        self._receivers = receivers
        self.only_adapters = only_adapters
        self.config = supervisor.config.rollout
        self.say, self.replicas = supervisor.say, supervisor.replicas

    @property
    def host(self) -> str:
        """The address at which the engines' workers reach rank 0: the loopback address if the run has only one node."""
        if self.config.placement == "ray" and self._supervisor.nodes:
            return self._supervisor.nodes.invitation.addresses[-1]  # the address by which the cluster knows this node
        return LOOPBACK if on_one_node() else os.environ["MASTER_ADDR"]

    @property
    def processes(self) -> list[tuple[int, int]]:
        """For each engine that takes part in the sync, its index and its process number, which a restart changes."""
        return [(replica.index, process_number) for replica, process_number in self._receivers.items()]

    def call(self, method: str, arguments: Results | None = None) -> Future[Results]:
        """Have every worker of the paused engines call `sync_<method>`, and return a future of the results.

        `arguments` holds one argument for each worker, by engine index. The future raises WeightTransferError if a
        worker fails.
        """
        command = (lambda index: CallWorkers(method, arguments[index])) if arguments else CallWorkers(method)
        return self._background.start(self._supervisor.command(self._receivers, command))

    def progress(self) -> None:
        """Report progress for this rank and for every engine that is busy with a command, so that neither counts as
        stalled during a long sync."""
        report_progress()
        for replica in self._supervisor.replicas:
            if replica.reply:
                replica.mark_progress()


@dataclass(frozen=True)
class _Setup:
    """The instructions that rank 0 broadcasts to all ranks for one attempt at a sync."""

    config: RolloutConfig
    engines: dict[int, list[WorkerLayout]] | None  # by engine index; None: the existing connections are reused
    ipc: bool  # whether an inbox may be GPU memory that is shared by CUDA IPC
    only_adapters: bool

    def shards_to_sync(self, shards: Shards) -> Shards:
        """Return the shards that this sync transfers: all, or with `only_adapters` only the adapters' matrices."""
        return {name: box for name, box in shards.items() if is_factor(name) or not self.only_adapters}


class WeightSync:
    """Sends a rank's weights to the engines. Every rank has one instance, which keeps the plan and the connections for
    as long as the same engine processes take part."""

    def __init__(self, ranks: Mesh | SingleRank, manifest: Manifest, clock: Clock) -> None:
        self._ranks = ranks
        self._tensors = whole_boxes(manifest)
        self._clock = clock
        self._manifest = manifest
        self._frozen: FrozenShards | None = None  # this rank's part of the vision encoder and the MTP head
        self.plan: ReshardPlan | None = None  # on rank 0: the plan of the last sync
        self._connection_key: object = None  # on rank 0: the engine processes and settings that the plan was made for
        self._ipc = True  # False once CUDA IPC has failed
        self._sender: Sender | None = None
        self._inbox: Inbox | None = None
        self._group: Group | None = None
        self._store: object = None  # on rank 0: keeps the server of the group's rendezvous alive
        self._spare_buffers: torch.Tensor | None = None  # the last inbox's GPU buffers, for the next inbox to reuse

    def run(self, source: Source, update: PausedEngines | None) -> None:
        """Send the weights of `source` to the paused engines, and verify them by checksums. This is a collective:
        rank 0 passes the engines as `update`, and the other ranks pass None.

        Raises WeightTransferError on all ranks unless every engine that is still alive has exactly these weights. An
        attempt that fails because an engine died, or because CUDA IPC doesn't work, is repeated.
        """
        if self._manifest.folder:
            self._frozen = self._frozen or FrozenShards(self._manifest, self._ranks.rank, self._ranks.world_size)
            source = WithFrozen(source, self._frozen)
        while True:
            processes_before = update.processes if update else []
            try:
                return self._attempt(source, update)
            except WeightTransferError as error:
                self.close()
                retry_notice = None
                if self._ipc and isinstance(error, CudaIpcError):
                    self._ipc = False
                    retry_notice = "weights go through pinned host memory from now on, which is slower"
                elif update and update.processes != processes_before:
                    retry_notice = "an engine died, so the weight sync is repeated without it"
                if not self._ranks.broadcast(retry_notice):
                    raise
                if update:
                    notice = f"{error}; {retry_notice}"
                    update.say(warning(CORRECTED, notice) if isinstance(error, CudaIpcError) else notice)

    def close(self) -> None:
        """Close this rank's process group and inbox, so that the next sync plans and connects anew."""
        for link in (self._group, self._inbox):
            if link:
                link.close()
        self._connection_key = self._sender = self._inbox = self._group = self._store = None

    def _attempt(self, source: Source, update: PausedEngines | None) -> None:
        """Try the sync once: connect if necessary, send all weights, compare the checksums of the learner and the
        engines, and record the timings. This is a collective, and a failure raises WeightTransferError on all ranks."""
        clock = self._clock
        with clock.during("plan"):
            setup = self._ensure_connected(source, update)
        assert self._sender
        receiving = update.call("receive") if update else None
        problem = None
        checksums: list[Checksum] = []
        try:
            self._sender.send(source, setup.config.sync_seconds, clock, update.progress if update else lambda: None)
            with clock.during("verify"):
                checksums = self._sender.checksums(source)
            with clock.during("wire"):
                self._sender.drain(setup.config.sync_seconds)
        except WeightTransferError as error:
            problem = error.prefixed()
            self.close()  # otherwise this rank's workers would wait for the remaining rounds
        with clock.during("wire"):
            checksums_by_rank = self._ranks.collect(checksums)
            receipts = self._agree(problem, receiving)
        with clock.during("verify"):
            mismatch = None
            if checksums_by_rank and update:  # only on rank 0
                mismatch = _describe_mismatch(list(chain.from_iterable(checksums_by_rank)), receipts, update.replicas)
            if mismatch := self._ranks.broadcast(mismatch):
                raise WrongWeights(mismatch)
        for part in ("load", "checksum", "repack"):  # each counts with the time of the slowest worker
            seconds = (receipt.seconds.get(part, 0.0) for workers in receipts.values() for receipt in workers)
            clock.seconds[part] += max(seconds, default=0.0)

    def _ensure_connected(self, source: Source, update: PausedEngines | None) -> _Setup:
        """Broadcast and return rank 0's instructions for this attempt. Also plan and connect anew, unless the existing
        connections were made for the same engine processes and settings. This is a collective."""
        connection_key: object = None
        proposed_setup = describing = None
        if update:
            connection_key = update.processes, update.config, source.device, update.only_adapters
            describing = None if connection_key == self._connection_key else update.call("describe")
        engines = self._agree(None, describing)
        if update:
            proposed_setup = _Setup(update.config, engines if describing else None, self._ipc, update.only_adapters)
        setup: _Setup = self._ranks.broadcast(proposed_setup)
        if setup.engines is not None:
            self._connect(source, update, setup)
            self._connection_key = connection_key
        return setup

    def _connect(self, source: Source, update: PausedEngines | None, setup: _Setup) -> None:
        """Close the old connections, plan the sync of the engines in `setup`, and set up the inbox, the process group
        and the sender for that plan. This is a collective, and a failure raises WeightTransferError on all ranks."""
        self.close()
        ranks = self._ranks
        topology = self._gather_topology(source, setup)
        dtypes = topology.engine_dtypes()
        plan = topology.plan(setup.shards_to_sync(self._tensors), dtypes, setup.config.bucket_mib * 2**20)
        # Rank 0 needs the steps of all endpoints, since it tells every worker its steps.
        steps = steps_of(plan, range(len(topology.endpoint_places)) if update else [ranks.rank])
        self.plan = plan if update else None

        inbox_readers = {
            number: topology.workers[number].place
            for number, endpoint in enumerate(topology.worker_endpoints)
            if endpoint == ranks.rank
        }
        problem = rendezvous = connecting = None
        try:
            self._open_inbox(steps[ranks.rank], source.device, inbox_readers, setup.ipc)
        except WeightTransferError as error:
            problem = error.prefixed()
        self._agree(problem, None)

        addresses = ranks.collect(self._inbox.addresses if self._inbox else {})
        if update and addresses:
            rendezvous = self._serve_rendezvous(update, topology, setup)
            assignments = topology.assignments(steps, addresses, rendezvous, setup.only_adapters)
            connecting = update.call("connect", assignments)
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

    def _gather_topology(self, source: Source, setup: _Setup) -> Topology:
        """Gather the node, GPU and shards of every rank, number the engines' workers, and assign each worker an
        endpoint. This is a collective."""
        assert setup.engines is not None
        engines = {
            index: [replace(layout, shards=setup.shards_to_sync(layout.shards)) for layout in layouts]
            for index, layouts in setup.engines.items()
        }
        places_and_shards = self._ranks.gather((Place.of(source.device), setup.shards_to_sync(source.boxes)))
        rank_places = [place for place, _ in places_and_shards]
        rank_shards = [shards for _, shards in places_and_shards]
        return Topology.of(rank_places, rank_shards, engines, setup.config.placement == "colocated")

    def _serve_rendezvous(self, update: PausedEngines, topology: Topology, setup: _Setup) -> Rendezvous | None:
        """Start the store at which ranks and workers meet to form a process group, and return how to reach it. Return
        None if no such group is needed, because every worker reads a rank's inbox. Only rank 0 calls this."""
        group_size = len(topology.endpoint_places)
        if group_size == topology.rank_count:
            return None
        use_nccl = all(place.gpu for place in topology.endpoint_places)
        rendezvous, self._store = Rendezvous.serve(update.host, group_size, use_nccl, setup.config.sync_seconds)
        return rendezvous

    def _open_inbox(
        self, steps: list[EndpointRound], device: torch.device, workers: dict[int, Place], ipc: bool
    ) -> None:
        """Create the shared buffers through which this rank hands slices to `workers`, unless there are no workers.

        The buffers are in GPU memory if `ipc` is set and all these workers are on the rank's GPU. Otherwise they are
        in host memory, which is pinned if the rank and all these workers have GPUs.
        """
        if workers:
            gpu = Place.of(device).gpu
            size = max([ALIGNMENT, *(step.inbox_size for step in steps)])
            on_gpu = ipc and all(gpu and worker.gpu == gpu for worker in workers.values())
            pinned = all(gpu and worker.gpu for worker in workers.values())
            self._inbox = Inbox(size, device if on_gpu else torch.device("cpu"), workers, pinned, self._spare_buffers)
            self._spare_buffers = self._inbox.buffers if on_gpu else None

    def _agree(self, problem: WeightTransferError | None, call: Future[Results] | None) -> Results:
        """Make all ranks succeed or fail together. This is a collective.

        Rank 0 waits for its `call` to the engines, and returns the results; without a call, the results are empty. If
        the call has failed, or any rank passes a `problem`, all ranks raise the same error: that of the engines, or
        else that of the lowest rank.
        """
        rank_problem = problem and problem.prefixed(f"rank {self._ranks.rank} on {socket.gethostname()}:")
        problems = [*filter(None, self._ranks.collect(rank_problem) or [])]
        results = Results()
        try:
            results = call.result() if call else {}
        except WeightTransferError as error:
            problems.insert(0, error.prefixed())
        except Exception as error:  # of the supervisor; the other ranks must learn of it too
            problems.insert(0, WeightTransferError(str(error) or repr(error)))
        if first_problem := self._ranks.broadcast(problems[:1]):
            raise first_problem[0].prefixed()
        return results


def _describe_mismatch(
    learner_checksums: list[Checksum], receipts: dict[int, list[Receipt]], replicas: list[EngineReplica]
) -> str | None:
    """Return an error message that names the tensors whose checksums differ among the learner's replicas, or else
    between the learner and the first engine that disagrees. Return None if all checksums agree."""
    learner_totals = totals(learner_checksums)
    if diverged := [name for name, total in learner_totals.items() if total is None]:
        return f"the learner's replicas hold different values of {listed(diverged)}"
    for index, worker_receipts in receipts.items():
        engine_totals = totals(checksum for receipt in worker_receipts for checksum in receipt.checksums)
        if wrong := [name for name, total in learner_totals.items() if engine_totals.get(name) != total]:
            return replicas[index].describe(f"checksums differ from the learner's for {listed(wrong)}")
    return None
