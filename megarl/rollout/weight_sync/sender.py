"""A rank's part in a weight sync: it packs slices of its shards, exchanges them, and fills its workers' inbox."""

from collections.abc import Callable

import torch
from torch import Tensor

from megarl.resharding.boxes import Source
from megarl.resharding.checksum import Checksum, Checksums
from megarl.resharding.steps import EndpointRound, Slice
from megarl.rollout.weight_sync.clock import Clock
from megarl.rollout.weight_sync.group import Group
from megarl.rollout.weight_sync.inbox import Inbox
from megarl.rollout.weight_sync.transfer import slice_view, synchronize
from megarl.runtime.phases import phase


class Sender:
    """Carries out one rank's steps of a resharding plan. `inbox` is None if no worker receives through the rank."""

    def __init__(
        self,
        steps: list[EndpointRound],
        dtypes: dict[str, torch.dtype],
        device: torch.device,
        group: Group,
        inbox: Inbox | None,
    ) -> None:
        self._steps = steps  # one for each round
        self._dtypes = dtypes  # in which the engines hold each tensor
        self._device = device
        self._group = group
        self._inbox = inbox

    def send(self, source: Source, seconds: float, clock: Clock, progress: Callable[[], None]) -> None:
        """Send this rank's weights, in rounds. This is a collective. Raises WeightTransferError.

        Each round packs slices of `source`, exchanges them in an all-to-all, hands what has arrived to the workers
        that read this rank's inbox, and calls `progress`. A round waits up to `seconds` for those workers to release
        the inbox's buffer.
        """
        steps = self._steps
        inbox = self._inbox
        outbox = self._allocate(max((sum(step.sends.values()) for step in steps), default=0))
        # The all-to-all writes straight into an inbox on the group's type of device, and else into a staging buffer.
        is_direct = inbox is not None and inbox.buffers.device.type == self._group.device.type
        staging = self._allocate(0 if is_direct else max((sum(step.receives.values()) for step in steps), default=0))
        for round_number, step in enumerate(steps):
            with phase("weight_round"):
                self._pack(source, step.outbox, outbox, clock)
                with clock.during("wire"):
                    inbox_buffer = inbox.free(round_number, seconds) if inbox else staging
                self._pack(source, step.local_slices, inbox_buffer, clock)
                with clock.during("ranks"):
                    if step.exchanges:
                        self._group.exchange(step, outbox, inbox_buffer if is_direct else staging)
                    received_bytes = sum(step.receives.values())
                    if not is_direct and received_bytes:
                        inbox_buffer[:received_bytes].copy_(staging[:received_bytes])
                    synchronize(self._device)
                if inbox:
                    inbox.filled(round_number, step.arrivals)
            progress()

    def drain(self, seconds: float) -> None:
        """Wait until the workers have read the last rounds from both buffers of this rank's inbox, if it has one. A
        worker that takes longer than `seconds` for a buffer is dropped."""
        for round_number in (len(self._steps), len(self._steps) + 1):
            if self._inbox:
                self._inbox.free(round_number, seconds)

    def checksums(self, source: Source) -> list[Checksum]:
        """Return the checksums of this rank's shards of the synced tensors. The shards are read again from `source`,
        and converted to the engines' dtypes."""
        checksums = Checksums()
        for name, box in source.boxes.items():
            if dtype := self._dtypes.get(name):
                checksums.add(name, box, lambda part: source.read(name, part).to(dtype), self._device)  # noqa: B023
        return checksums.take()

    def _pack(self, source: Source, slices: list[Slice], buffer: Tensor, clock: Clock) -> None:
        """Read each slice from `source`, and copy it to its offset in the byte buffer, in the engines' dtype."""
        # Slices of the same tensor are read one after another, because a source caches the tensor that it read last.
        names = dict.fromkeys(tensor_slice.tensor for tensor_slice in slices)
        tensor_order = {name: position for position, name in enumerate(names)}
        for tensor_slice in sorted(slices, key=lambda tensor_slice: tensor_order[tensor_slice.tensor]):
            with clock.during("gather"):
                values = source.read(tensor_slice.tensor, tensor_slice.box)
            with clock.during("pack"):
                slice_view(buffer, tensor_slice, self._dtypes[tensor_slice.tensor]).copy_(values)

    def _allocate(self, size: int) -> Tensor:
        """Return an uninitialised buffer of `size` bytes on the device that the process group communicates from."""
        return torch.empty(size, dtype=torch.uint8, device=self._group.device)
