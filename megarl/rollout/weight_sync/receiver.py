"""A vLLM worker's part in a sync: it takes its slices of each round from an inbox or a group, and loads them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from megarl.resharding.steps import Step
from megarl.rollout.weight_sync.group import Rendezvous, SyncGroup
from megarl.rollout.weight_sync.inbox import Address, InboxReader
from megarl.rollout.weight_sync.transfer import Receipt, in_buffer, synchronize
from megarl.runtime.phases import phase

if TYPE_CHECKING:
    from megarl.rollout.weight_sync.vllm_model import EngineModel


@dataclass(frozen=True)
class Assignment:
    """A worker's part of a plan."""

    worker: int
    endpoint: int
    steps: list[Step]
    via: Address | Rendezvous
    only_adapters: bool = False


class Receiver:
    """Creating it and `receive` raise WeightTransferError."""

    def __init__(self, model: EngineModel, assignment: Assignment) -> None:
        self._model, self._worker, self._steps = model, assignment.worker, assignment.steps
        self.only_adapters = assignment.only_adapters
        via, device = assignment.via, model.device
        self._link = (
            InboxReader(via, device) if isinstance(via, Address) else SyncGroup(via, assignment.endpoint, device)
        )

    def receive(self) -> Receipt:
        model, link = self._model, self._link
        with model.loading(self.only_adapters):
            if isinstance(link, SyncGroup):
                self._receive_from_group(link)
            else:
                self._receive_from_inbox(link)
        return Receipt(model.checksums.take(), model.clock.take())

    def close(self) -> None:
        self._link.close()

    def _receive_from_inbox(self, inbox: InboxReader) -> None:
        for number, step in enumerate(self._steps):
            if step.arrivals:
                self._load(step, inbox.wait(number))
                inbox.done()

    def _receive_from_group(self, group: SyncGroup) -> None:
        size = max((step.inbox_size for step in self._steps), default=0)
        buffer, nothing = (torch.empty(n, dtype=torch.uint8, device=group.device) for n in (size, 0))
        for step in self._steps:
            if step.exchanges:
                group.exchange(step, nothing, buffer)
                self._load(step, buffer)

    def _load(self, step: Step, buffer: Tensor) -> None:
        model = self._model
        with phase("weight_round"), model.clock.during("load"):
            for where in step.arrivals.get(self._worker, []):
                model.write(where.tensor, where.box, in_buffer(buffer, where, model.dtypes[where.tensor]))
            synchronize(model.device)
