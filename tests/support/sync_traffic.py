"""The bytes that a plan of a weight sync moves."""

from collections import Counter
from dataclasses import dataclass

from megarl.resharding.plan import ReshardPlan


@dataclass(frozen=True)
class Traffic:
    """Counts of a plan, in bytes."""

    rounds: int
    sent: list[int]  # by each rank, to its own GPU too
    received: list[int]  # by each worker
    between_nodes: int
    staging: int  # of the fullest GPU: two inbox buffers and an outbox


def traffic(plan: ReshardPlan, ranks: int) -> Traffic:
    sent, received, inbox, outbox = Counter[int](), Counter[int](), Counter[int](), Counter[int]()
    between_nodes = 0
    for transfers in plan.rounds:
        arriving, leaving = Counter[int](), Counter[int]()
        for _, _, size, rank, worker, endpoint in transfers:
            sent[rank] += size
            received[worker] += size
            arriving[endpoint] += size
            leaving[rank] += size * (rank != endpoint)
            between_nodes += size * (plan.nodes[rank] != plan.nodes[endpoint])
        inbox, outbox = inbox | arriving, outbox | leaving
    staging = max(2 * inbox[endpoint] + outbox[endpoint] for endpoint in range(len(plan.nodes)))
    by_rank, by_worker = [sent[rank] for rank in range(ranks)], [received[worker] for worker in sorted(received)]
    return Traffic(len(plan.rounds), by_rank, by_worker, between_nodes, staging)
