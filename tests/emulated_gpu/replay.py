"""Check that the recorded collectives of all ranks match, as NCCL needs them to: same order, sizes and dtypes."""

from collections import defaultdict, deque
from dataclasses import dataclass


@dataclass(eq=False)
class Call:
    """One rank's call of a process group."""

    name: str
    group: str
    ranks: tuple[int, ...]
    nccl: bool
    site: str  # module:line
    bytes: int
    tensors: list[tuple]  # (elements, dtype) of the tensors on which all ranks must agree
    peer: int | None = None  # of send and recv
    sends: tuple[int, ...] = ()  # all-to-all: rows for each rank
    receives: tuple[int, ...] = ()


def first_fault(traces: list[list[list[Call]]]) -> str | None:
    """Replay each rank's trace as if every call blocked until it is matched; describe a mismatch or a deadlock."""
    queues = [deque(map(list, trace)) for trace in traces]
    while any(queues):
        waiting = defaultdict(dict)
        for rank, queue in enumerate(queues):
            for call in queue[0] if queue else ():
                ends = {"send": (rank, call.peer), "recv": (call.peer, rank)}.get(call.name, call.ranks)
                waiting[call.group, call.peer is None, ends].setdefault(rank, call)
        ready = [calls for (_, _, ends), calls in waiting.items() if len(calls) == len(ends)]
        if not ready:
            stuck = [f"rank {rank} in {q[0][0].name} at {q[0][0].site}" for rank, q in enumerate(queues) if q]
            return "deadlock: " + "; ".join(stuck)
        for calls in ready:
            if not _agree(list(calls.values())):
                return f"mismatch: {calls}"
            for rank, call in calls.items():
                queues[rank][0].remove(call)
        for queue in queues:
            if queue and not queue[0]:
                queue.popleft()
    return None


def _agree(calls: list[Call]) -> bool:
    if len({(call.peer is None and call.name, str(call.tensors)) for call in calls}) > 1:
        return False
    sent = zip(*(call.sends for call in calls), strict=True)
    return calls[0].name != "all_to_all_single" or list(sent) == [call.receives for call in calls]
