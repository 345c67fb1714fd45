"""One attempt's ranks on this node, under megarl's torchrun, and why they have ended."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from megarl.run.stopping import TERMINATED, TIME_IS_UP
from megarl.runtime.distributed.outcomes import OUTCOMES, Claim, Outcome, read_claim, read_outcomes
from megarl.runtime.distributed.rank import LOST_A_RANK, USER_ERROR
from megarl.runtime.processes import describe_exit, kill_tree, python_command
from megarl.runtime.signals import STOP_SIGNALS

SUPERVISOR = "MEGARL_SUPERVISOR"  # the pid of the process that torchrun must not outlive
KILL_SECONDS = 60  # a GPU's driver may hold a killed process


class NodeRanks:
    """Starts them at once. Signals reach them only through `send`."""

    def __init__(self, torchrun_arguments: list[str], variables: Mapping[str, str]) -> None:
        self._folder = Path(tempfile.mkdtemp(prefix="megarl-attempt-"))
        own = {OUTCOMES: str(self._folder), SUPERVISOR: str(os.getpid())}
        command = python_command("megarl.run.supervision.torchrun", *torchrun_arguments)
        self._process = subprocess.Popen(command, env={**variables, **own}, start_new_session=True)

    @property
    def claim(self) -> Claim | None:
        return read_claim(self._folder)

    @property
    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def outcome(self) -> Outcome | None:
        """Return None while no rank has failed and some still run."""
        status = self._process.poll()
        if status == 0:
            return Outcome(0, "", is_final=True)
        recorded = read_outcomes(self._folder)
        if status in (TERMINATED, TIME_IS_UP, *(-number for number in STOP_SIGNALS)):
            recorded.append(Outcome(TIME_IS_UP if status == TIME_IS_UP else TERMINATED, "", is_final=True))
        elif status is not None and not recorded:  # as after argparse's error
            recorded.append(Outcome(max(status, 1), f"torchrun {describe_exit(status)}", status == USER_ERROR))
        return first_cause(recorded) if recorded else None

    def send(self, number: int) -> None:
        self._process.send_signal(number)

    def end(self, seconds: float) -> None:
        """Give the ranks so long to end by themselves, then kill them."""
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(seconds)
        kill_tree(self._process, KILL_SECONDS)
        shutil.rmtree(self._folder, ignore_errors=True)


def first_cause(outcomes: Iterable[Outcome]) -> Outcome:
    """Return what rules out a restart, if anything does; else the first failure that isn't the effect of another."""
    return min(outcomes, key=lambda one: (one.status == 0, not one.is_final, one.status == LOST_A_RANK))
