"""torchrun's agent for megarl's ranks: `python -m megarl.run.supervision.torchrun` takes torchrun's arguments.

Unlike torchrun, it listens on loopback only if there is one node, gives the ranks as long as they need to save after
a stop signal, and ends without a traceback.
"""

import logging
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping
from concurrent.futures import wait
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
from torch.distributed import DistError
from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs, LogsDest
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError, ProcessFailure
from torch.distributed.elastic.multiprocessing.subprocess_handler import SubprocessHandler
from torch.distributed.launcher.api import LaunchConfig, elastic_launch
from torch.distributed.run import config_from_args, parse_args

from megarl.run.stopping import TERMINATED, TIME_IS_UP, Interrupted
from megarl.run.supervision.node_ranks import SUPERVISOR
from megarl.runtime.distributed.outcomes import Outcome, record_outcome
from megarl.runtime.distributed.rank import LOST_A_RANK, USER_ERROR, end_with_parent
from megarl.runtime.distributed.rendezvous import LOOPBACK, loopback_store
from megarl.runtime.distributed.watchdog import STALLED
from megarl.runtime.fork.standby import standby_pids, take_standby
from megarl.runtime.messages.error_text import first_line
from megarl.runtime.messages.streams import lossy_output
from megarl.runtime.processes import describe_exit
from megarl.runtime.signals import STOP_SIGNALS, signals_like_sigterm
from megarl.runtime.threads import in_thread

INTERRUPT_SECONDS = 5  # for ranks to end after the second Ctrl-C
KILLED_LATER_SECONDS = 20  # torchrun kills the ranks that are still there 30 s after the first has failed


class RankLogs(DefaultLogsSpecs):
    """torchrun's log folders, following the umask: torchrun makes the outermost readable to its owner only."""

    def reify(self, envs: dict[int, dict[str, str]]) -> LogsDest:
        files = super().reify(envs)
        attempt = Path(files.error_files[0]).parents[1]
        with suppress(OSError):  # a file system without permissions
            attempt.parent.chmod(attempt.stat().st_mode)
        return files


def run_ranks(config: LaunchConfig, program: str | Callable[..., Any], arguments: list[str]) -> tuple[int, int] | None:
    """Run this node's ranks to their end. Return the rank that caused a failure and its exit code, or None.

    Raises KeyboardInterrupt if a signal ended the ranks without a save, and Interrupted if they have ended by
    themselves after Ctrl-C.
    """
    for name in ("torch.distributed", "torch.distributed.elastic"):
        logging.getLogger(name).setLevel(logging.CRITICAL)
    if config.max_nodes == 1:
        store = loopback_store()
        endpoint = f"{LOOPBACK}:{store.port}"
        config = replace(config, rdzv_backend="static", rdzv_endpoint=endpoint, rdzv_configs={"rank": 0})
    others = {child for child in psutil.Process().children() if child.pid not in standby_pids()}
    passed_on: set[int] = set()  # the ranks have sessions of their own, which the terminal's signals don't reach

    def send(number: int) -> bool:
        ranks = set(psutil.Process().children()) - others
        for rank in ranks:
            with suppress(psutil.NoSuchProcess):
                rank.send_signal(number)
        return bool(ranks)

    def pass_on(number: int, _: object) -> None:
        if number == signal.SIGINT and number in passed_on:
            raise KeyboardInterrupt
        passed_on.add(number)
        if not send(number):
            raise KeyboardInterrupt

    handlers: dict[int, Any] = dict.fromkeys([*signals_like_sigterm(), signal.SIGINT], pass_on)
    handlers[signal.SIGQUIT] = signal.default_int_handler
    before = {number: signal.signal(number, new) for number, new in handlers.items()}
    started: dict[str, subprocess.Popen[bytes]] = {}  # by rank
    # Outside the main thread, the agent installs no signal handlers. The ranks die with its thread.
    agent = in_thread(lambda: _launch(config, program, arguments, started), "torchrun")
    try:
        while not wait([agent], timeout=0.5).done:  # a signal that another thread takes doesn't end a wait
            _record_kill(started)
        _record_kill(started)
        agent.result()
    except ChildFailedError as error:
        rank, code = first_cause(error.failures)
        if passed_on and (code == LOST_A_RANK or -code in STOP_SIGNALS):
            raise KeyboardInterrupt from None
        if signal.SIGINT in passed_on and code == TERMINATED:
            raise Interrupted from None
        return rank, code
    except KeyboardInterrupt:
        if send(signal.SIGINT if signal.SIGINT in passed_on else signal.SIGQUIT):  # they quit without saving
            wait([agent], timeout=INTERRUPT_SECONDS)
        raise
    finally:
        send(signal.SIGKILL)
        for number, handler in before.items():
            signal.signal(number, handler)
    return None


def _record_kill(ranks: dict[str, subprocess.Popen[bytes]]) -> None:
    """Tell a supervisor of the first rank that a signal has ended. The agent would wait 30 s for the others."""
    failed = {rank: process.returncode for rank, process in list(ranks.items()) if process.returncode}
    for rank in [rank for rank, code in failed.items() if code < 0 and -code not in STOP_SIGNALS][:1]:
        record_outcome(Outcome(1, f"rank {rank} {describe_exit(failed[rank])}", is_final=False))
    if failed:  # from here on, the agent itself kills ranks
        ranks.clear()


def _launch(
    config: LaunchConfig,
    program: str | Callable[..., Any],
    arguments: list[str],
    started: dict[str, subprocess.Popen[bytes]],
) -> None:
    """Run the agent. It starts the forks that wait to be ranks, in their order, before it starts new processes."""
    popen = SubprocessHandler._popen

    def start(handler: SubprocessHandler, args: tuple[str, ...], env: dict[str, str]) -> subprocess.Popen[bytes]:
        if not (standby := take_standby("megarl.cli")):
            started[env["RANK"]] = process = popen(handler, args, env)
            return process
        out, errors = handler._stdout, handler._stderr
        standby.start(args, env, [0, out.fileno() if out else 1, errors.fileno() if errors else 2])
        return standby

    SubprocessHandler._popen = start  # type: ignore[method-assign, assignment]
    try:
        elastic_launch(config, program)(*arguments)
    finally:
        SubprocessHandler._popen = popen  # type: ignore[method-assign]


def first_cause(failures: Mapping[int, ProcessFailure]) -> tuple[int, int]:
    """Return the rank that most likely took the others down, and its exit code."""
    first = min(failure.timestamp for failure in failures.values())

    def blame(rank: int) -> tuple[int, int]:
        code, when = failures[rank].exitcode, failures[rank].timestamp
        if code in (USER_ERROR, STALLED, TIME_IS_UP, TERMINATED):  # deliberate exits
            return 0, when
        if code in (LOST_A_RANK, -signal.SIGTERM) or (code < 0 and when - first > KILLED_LATER_SECONDS):
            return 3, when
        return 1 if code < 0 else 2, when

    rank = min(failures, key=blame)
    return rank, failures[rank].exitcode


@lossy_output()
def main() -> None:
    if supervisor := os.environ.pop(SUPERVISOR, None):
        end_with_parent()
        if os.getppid() != int(supervisor):  # it ended during the imports
            sys.exit(1)
    try:
        failed = run_ranks(*config_from_args(parse_args(sys.argv[1:])))
    except KeyboardInterrupt:
        sys.exit(TERMINATED)
    except DistError as error:
        sys.exit(f"megarl: error: rendezvous failed: {first_line(error)}")
    if failed:
        rank, code = failed
        sys.exit(code if code > 0 else f"megarl: error: rank {rank} {describe_exit(code)}")


if __name__ == "__main__":
    main()
