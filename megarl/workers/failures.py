"""Why a worker is gone. Recovery decides on the cause; the message is only for the user."""

from __future__ import annotations

import signal
from enum import Enum, auto


class FailureCause(Enum):
    LOST = auto()  # it exited, was killed, or lost its node
    BAD_ARGUMENTS = auto()  # it rejected what it was started with
    START_TIMEOUT = auto()  # it was not ready in time
    CPU_LIMIT = auto()  # the kernel ended it when a call had used up its CPU time
    STUCK = auto()  # it stopped answering, and its parent killed it


class WorkerDied(RuntimeError):
    """A worker could not be started, or is gone."""

    def __init__(self, message: str = "", cause: FailureCause = FailureCause.LOST) -> None:
        super().__init__(message)
        self.cause = cause

    @classmethod
    def from_exit(cls, code: int) -> WorkerDied:
        """`code`: subprocess's return code."""
        from megarl.runtime.processes import describe_exit  # which a user's interpreter may be unable to import

        return cls(describe_exit(code), FailureCause.CPU_LIMIT if code == -signal.SIGPROF else FailureCause.LOST)

    def prefixed(self, prefix: str) -> WorkerDied:
        return WorkerDied(f"{prefix} {self}", self.cause)

    @property
    def would_recur(self) -> bool:
        """Whether another start would fail the same way."""
        return self.cause in (FailureCause.BAD_ARGUMENTS, FailureCause.START_TIMEOUT)
