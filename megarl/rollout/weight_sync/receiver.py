"""A vLLM worker's part in a weight sync: it loads its slices of each round from a rank's inbox or a process group."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from megarl.resharding.steps import EndpointRound
from megarl.rollout.weight_sync.group import Rendezvous, SyncGroup
from megarl.rollout.weight_sync.inbox import Address, InboxReader
from megarl.rollout.weight_sync.transfer import Receipt, slice_view, synchronize
from megarl.runtime.phases import phase

if TYPE_CHECKING:
    from megarl.rollout.weight_sync.vllm_model import EngineModel


@dataclass(frozen=True)
class Assignment:
    """A worker's part of a resharding plan, and the connection through which the worker receives."""

    worker: int  # the worker's number, counted through all engines
    endpoint: int  # the rank whose inbox the worker reads, or the worker's own rank in the process group
    steps: list[EndpointRound]  # one for each round
    via: Address | Rendezvous  # the address of an inbox, or the rendezvous of a process group
    only_adapters: bool = False


class Receiver:
    """Receives a vLLM worker's slices and writes them into its model."""

    def __init__(self, model: EngineModel, assignment: Assignment) -> None:
        """Open the inbox, or join the process group, that the assignment names. Raises WeightTransferError."""
        self._model = model
        self._worker = assignment.worker
        self._steps = assignment.steps
        self.only_adapters = assignment.only_adapters
        self._link: InboxReader | SyncGroup
        if isinstance(assignment.via, Address):
            self._link = InboxReader(assignment.via, model.device)
        else:
            self._link = SyncGroup(assignment.via, assignment.endpoint, model.device)

    def receive(self) -> Receipt:
        """Receive all rounds of one sync into the model, and return the checksums of the loaded shards and the timings.
        Raises WeightTransferError."""
        model, link = self._model, self._link
        with model.loading(self.only_adapters):
            if isinstance(link, SyncGroup):
                self._receive_from_group(link)
            else:
                self._receive_from_inbox(link)
        return Receipt(model.checksums.take(), model.clock.take())

    def close(self) -> None:
        """Close the connection to the inbox or the process group."""
        self._link.close()

    def _receive_from_inbox(self, inbox: InboxReader) -> None:
        """For each round with slices for this worker, wait until the rank has filled the inbox's buffer, load the
        slices into the model, and hand the buffer back."""
        for round_number, step in enumerate(self._steps):
            if step.arrivals:
                self._load(step, inbox.wait(round_number))
                inbox.done()

    def _receive_from_group(self, group: SyncGroup) -> None:
        """Take part in the all-to-all of each round that has one, sending nothing, and load the received slices into
        the model."""
        size = max((step.inbox_size for step in self._steps), default=0)
        buffer = torch.empty(size, dtype=torch.uint8, device=group.device)
        empty_outbox = torch.empty(0, dtype=torch.uint8, device=group.device)
        for step in self._steps:
            if step.exchanges:
                group.exchange(step, empty_outbox, buffer)
                self._load(step, buffer)

    def _load(self, step: EndpointRound, buffer: Tensor) -> None:
        """Write this worker's slices of one round from the byte buffer into the model. Then wait for the device, so
        that the buffer can be reused."""
        model = self._model
        with phase("weight_round"), model.clock.during("load"):
            for tensor_slice in step.arrivals.get(self._worker, []):
                name = tensor_slice.tensor
                model.write(name, tensor_slice.box, slice_view(buffer, tensor_slice, model.dtypes[name]))
            synchronize(model.device)
