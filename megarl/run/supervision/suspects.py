"""Which node is to blame for failures that its health check doesn't show, such as those of a NIC or an NVLink."""

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from megarl.runtime.distributed.outcomes import Outcome
from megarl.runtime.distributed.rank import LOST_A_RANK
from megarl.runtime.distributed.watchdog import STALLED

FAULTY_NODES = "MEGARL_FAULTY_NODES"  # how the names of files begin by which launch/slurm.sbatch learns of them
FAILURES = 2  # in a row, after which a node is suspect
HARDWARE = re.compile(r"\bECC\b|uncorrectable|NVLink error|\bXid\b|GPU is lost|fallen off the bus|busy or unavailable")
# What follows from the config, the code or the install, on whichever node has that rank.
_PROGRAM = re.compile(
    r"(?i)out ?of ?memory|ALLOC_FAILED|allocate memory|device-side assert|illegal memory access|misaligned address"
    r"|invalid (argument|usage|configuration|value|device)|INVALID_VALUE|NOT_SUPPORTED|no kernel image|\bPTX\b"
    r"|too many resources|SIGSEGV|SIGFPE|No space|quota|ulimit|permissions"
)
_KILLED = re.compile(r"rank \d+ was killed by SIGKILL")
_GPU_OR_LINK = re.compile(r"CUDA error|NCCL")
_EXCEPTION = re.compile(r"\brank \d+: [A-Z]\w*:|\w(Error|Exception)\b")


def _may_be_the_machine(node: int, outcome: Outcome, has_peers: bool) -> bool:
    """Return whether another node might not have had this failure. `has_peers`: others ran the same without it."""
    if "rollout engine" in outcome.cause:  # rank 0 reports it, whichever node the engine is on
        return False
    if HARDWARE.search(outcome.cause):
        return True
    if not has_peers or outcome.is_final or outcome.status == STALLED or _PROGRAM.search(outcome.cause):
        return False
    if _GPU_OR_LINK.search(outcome.cause):
        return True
    # Only the first node runs the controller and most of the user's code, so its crashes say nothing about the machine.
    return node > 0 and not _EXCEPTION.search(outcome.cause)


class Suspects:
    """A fault of the program may also recur on one node. It shows by its cause, or by outlasting a replacement."""

    def __init__(self, nodes: int = 2) -> None:
        self._nodes = nodes  # in each attempt
        self.benched: list[int] = []  # nodes that take part only if no spare does; the latest to fail comes last
        self._culprits: list[int | None] = []  # of each failed attempt

    def record(self, outcomes: Mapping[int, Outcome]) -> None:
        """Take note of how each node's ranks have ended in a failed attempt."""
        failed = [node for node, outcome in outcomes.items() if outcome.status not in (0, LOST_A_RANK)]
        for primary in (HARDWARE, _KILLED):  # beside these, other nodes' errors are effects, whatever they say
            failed = [node for node in failed if primary.search(outcomes[node].cause)] or failed
        is_clear = len(failed) == 1 and _may_be_the_machine(failed[0], outcomes[failed[0]], self._nodes > 1)
        self._culprits.append(failed[0] if is_clear else None)
        if is_clear and self._culprits[-FAILURES:] == failed * FAILURES:
            self.benched = [node for node in self.benched if node not in failed] + failed

    @property
    def faulty(self) -> int | None:
        """The node that has caused the latest failures, unless they have begun on another one."""
        culprit = self._culprits[-1] if self._culprits else None
        return culprit if culprit in self.benched and {*self._culprits[-2 * FAILURES :]} == {culprit} else None


def mark_faulty() -> None:
    """Ask Slurm's batch script, if there is one, not to get this node again."""
    if (prefix := os.environ.get(FAULTY_NODES)) and (name := os.environ.get("SLURMD_NODENAME")):
        with suppress(OSError):
            Path(f"{prefix}{name}").touch()
