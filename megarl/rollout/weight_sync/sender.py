"""A rank's part in a sync: it packs slices of its shards, exchanges them, and fills the inbox of its workers."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from megarl.resharding.boxes import Source
from megarl.resharding.checksum import Checksum, Checksums
from megarl.resharding.steps import Slice, Step
from megarl.rollout.weight_sync.clock import Clock
from megarl.rollout.weight_sync.group import Group
from megarl.rollout.weight_sync.inbox import Inbox
from megarl.rollout.weight_sync.transfer import in_buffer, synchronize
from megarl.runtime.phases import phase


class Sender:
    def __init__(
        self, steps: list[Step], dtypes: dict[str, torch.dtype], device: torch.device, group: Group, inbox: Inbox | None
    ) -> None:
        self._steps, self._dtypes, self._device, self._group, self._inbox = steps, dtypes, device, group, inbox

    def send(self, source: Source, seconds: float, clock: Clock, progress: Callable[[], None]) -> None:
        """Carry out all rounds, waiting up to `seconds` for a worker. Collective. Raises WeightTransferError."""
        steps, inbox = self._steps, self._inbox
        outbox = self._buffer(max((sum(step.sends.values()) for step in steps), default=0))
        direct = inbox is not None and inbox.buffers.device.type == self._group.device.type
        landing = self._buffer(0 if direct else max((sum(step.receives.values()) for step in steps), default=0))
        for number, step in enumerate(steps):
            with phase("weight_round"):
                self._pack(source, step.outbox, outbox, clock)
                with clock.during("wire"):
                    buffer = inbox.free(number, seconds) if inbox else landing
                self._pack(source, step.own, buffer, clock)
                with clock.during("ranks"):
                    if step.exchanges:
                        self._group.exchange(step, outbox, buffer if direct else landing)
                    if not direct and (size := sum(step.receives.values())):
                        buffer[:size].copy_(landing[:size])
                    synchronize(self._device)
                if inbox:
                    inbox.filled(number, step.arrivals)
            progress()

    def drain(self, seconds: float) -> None:
        """Wait until the workers have read the last rounds."""
        for number in (len(self._steps), len(self._steps) + 1):
            if self._inbox:
                self._inbox.free(number, seconds)

    def checksums(self, source: Source) -> list[Checksum]:
        """Return the checksums of all shards of this rank, read afresh and converted to the engines' dtypes."""
        checksums = Checksums()
        for name, box in source.boxes.items():
            if dtype := self._dtypes.get(name):
                checksums.add(name, box, lambda part: source.read(name, part).to(dtype), self._device)  # noqa: B023
        return checksums.take()

    def _pack(self, source: Source, slices: list[Slice], buffer: Tensor, clock: Clock) -> None:
        order = {name: i for i, name in enumerate(dict.fromkeys(where.tensor for where in slices))}
        for where in sorted(slices, key=lambda where: order[where.tensor]):  # a source caches what it read last
            with clock.during("gather"):
                values = source.read(where.tensor, where.box)
            with clock.during("pack"):
                in_buffer(buffer, where, self._dtypes[where.tensor]).copy_(values)

    def _buffer(self, size: int) -> Tensor:
        return torch.empty(size, dtype=torch.uint8, device=self._group.device)
