"""A plan as each endpoint carries it out: for every round, where its slices lie in its outbox and inbox."""

from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import NamedTuple

from megarl.resharding.boxes import Box
from megarl.resharding.plan import ReshardPlan, Transfer


class Slice(NamedTuple):
    tensor: str
    box: Box
    offset: int  # bytes, in a buffer


@dataclass
class EndpointRound:
    """An endpoint's part in a round. The outbox is ordered by receiver and the inbox by sender, as an all-to-all needs
    them; what a rank packs for its own workers follows in the inbox."""

    exchanges: bool  # whether the round has an all-to-all: the same for all endpoints
    sends: dict[int, int] = field(default_factory=dict)  # endpoint -> bytes
    receives: dict[int, int] = field(default_factory=dict)  # rank -> bytes
    outbox: list[Slice] = field(default_factory=list)
    local_slices: list[Slice] = field(default_factory=list)
    arrivals: dict[int, list[Slice]] = field(default_factory=dict)  # worker -> its slices, in the order of the layers
    inbox_size: int = 0

    def of_worker(self, worker: int) -> EndpointRound:
        """Return what one of the endpoint's workers needs to know."""
        arrivals = {worker: self.arrivals[worker]} if worker in self.arrivals else {}
        return EndpointRound(self.exchanges, receives=self.receives, arrivals=arrivals, inbox_size=self.inbox_size)


def steps_of(plan: ReshardPlan, endpoints: Collection[int]) -> dict[int, list[EndpointRound]]:
    steps: dict[int, list[EndpointRound]] = {endpoint: [] for endpoint in endpoints}
    for transfers in plan.rounds:
        sent, received = defaultdict(list), defaultdict(list)
        for transfer in transfers:
            received[transfer.endpoint].append(transfer)
            if transfer.rank != transfer.endpoint:
                sent[transfer.rank].append(transfer)
        exchanges = bool(sent)
        for endpoint, own in steps.items():
            own.append(_step(exchanges, sent[endpoint], received[endpoint]))
    return steps


def _step(exchanges: bool, sent: list[Transfer], received: list[Transfer]) -> EndpointRound:
    step, end = EndpointRound(exchanges), 0
    for tensor, box, size, _, _, endpoint in sorted(sent, key=lambda transfer: transfer.endpoint):
        step.outbox.append(Slice(tensor, box, end))
        step.sends[endpoint] = step.sends.get(endpoint, 0) + size
        end += size
    slices = {}
    for transfer in sorted(received, key=lambda transfer: (transfer.rank == transfer.endpoint, transfer.rank)):
        slices[id(transfer)] = one = Slice(transfer.tensor, transfer.box, step.inbox_size)
        step.inbox_size += transfer.size
        if transfer.rank == transfer.endpoint:
            step.local_slices.append(one)
        else:
            step.receives[transfer.rank] = step.receives.get(transfer.rank, 0) + transfer.size
    for transfer in received:
        step.arrivals.setdefault(transfer.worker, []).append(slices[id(transfer)])
    return step
