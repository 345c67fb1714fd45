"""This process as one of several ranks: what torchrun, srun or `launch` tells it, and how it reports why it ends."""

from __future__ import annotations

import ctypes
import os
import re
import signal
import sys
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from megarl.runtime.distributed.outcomes import OUTCOMES, Outcome, record_outcome
from megarl.runtime.messages.log import Severity
from megarl.runtime.messages.secrets import redacted
from megarl.runtime.messages.terminal import error_lines, printable, warn
from megarl.runtime.signals import has_terminal
from megarl.runtime.threads import within
from megarl.types import UserError

if TYPE_CHECKING:
    from torch.distributed import TCPStore

LAST_WORDS = "MEGARL_LAST_WORDS"  # names the folder for what `launch` has read, and for why its ranks end
# Variables that a launcher sets for its ranks. Engines and single processes must not take them for their own.
LAUNCHER_VARIABLES = (
    "RANK",
    "WORLD_SIZE",
    "LOCAL_RANK",
    "LOCAL_WORLD_SIZE",
    "MASTER_ADDR",
    "MASTER_PORT",
    "SLURM_PROCID",
    "GROUP_RANK",
    "GROUP_WORLD_SIZE",
    "ROLE_NAME",
    "ROLE_RANK",
    "ROLE_WORLD_SIZE",
    "TORCHELASTIC_",
    OUTCOMES,
)
RENDEZVOUS = ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
FIRST_RESERVED_STEP = 0xFFFFFFF0  # from here on, Slurm's step numbers aren't srun's: salloc's shell, the batch script
STORE_SECONDS = 2  # timeout for torchrun's store when this rank ends
START_SECONDS = 60  # and when it starts
USER_ERROR, LOST_A_RANK = 2, 4  # exit statuses
# What gloo, NCCL and the store say when a peer is gone. NCCL's other errors, such as its OOM, are this rank's own.
_PEER_IS_GONE = re.compile(
    r"gloo/transport|by peer|Broken pipe|Connection was likely closed|ncclRemoteError|remote process exited"
    r"|closed by remote peer|NCCL communicator was aborted|collective operation timeout"
)
RANK_0_SECONDS = 5


class RanksMissing(UserError):
    """The ranks couldn't meet. The cause is elsewhere, and may be gone after a restart."""


def join_launcher() -> bool:
    """Return whether this process is a rank of torchrun, srun or `launch`. Sets torchrun's variables in tasks of srun.

    A rank of torchrun or `launch` also ends when its launcher is killed.
    """
    try:
        if not os.environ.get("RANK"):  # any other launcher variables are then left from an earlier launcher
            variables = {} if _in_shell_of_srun() else srun_variables(os.environ)
            leave_launcher()
            os.environ.update(variables)
            if not variables:
                return False
            _limit_threads()
        check_rendezvous(os.environ)
    except UserError:
        leave_launcher()  # so that this process reports the error: there are no other ranks
        raise
    os.environ.setdefault("CUDA_DEVICE_MAX_CONNECTIONS", "1")  # Megatron's overlap needs one queue
    is_wsl = "microsoft" in os.uname().release.lower()  # whose drivers crash with expandable segments (pytorch#192330)
    if "PYTORCH_ALLOC_CONF" not in os.environ and not is_wsl:  # micro-batches of varying size would fragment GPU memory
        os.environ.setdefault("PYTORCH_CUDA_ALLOC_CONF", "expandable_segments:True")
    for folder in (Path(place, "nvidia/cu13/include") for place in sys.path):
        if (folder / "cuda_runtime.h").is_file():  # Transformer Engine compiles against them, but looks for CUDA 12's
            os.environ.setdefault("NVTE_CUDA_INCLUDE_DIR", str(folder))
    if "TORCHELASTIC_RUN_ID" in os.environ:  # also set by `launch`, which uses torchrun
        end_with_parent()
    return True


def end_with_parent() -> None:
    """Have the kernel kill this process as soon as the thread that started it ends."""
    pr_set_pdeathsig = 1
    ctypes.CDLL(None).prctl(pr_set_pdeathsig, signal.SIGKILL)


def _in_shell_of_srun() -> bool:
    """Return whether this runs in a shell behind `srun --pty`, which gives only the first task a terminal."""
    if "SLURM_PTY_PORT" not in os.environ or os.getsid(0) == os.getpid():  # this is the task itself
        return False
    return has_terminal()  # tasks started from that shell have none


def _limit_threads() -> None:
    """Use only the cores that srun gives each task, as torchrun does; torch would use all that it sees of the node."""
    import torch

    threads = os.environ.setdefault("OMP_NUM_THREADS", os.environ.get("SLURM_CPUS_PER_TASK", "1"))
    torch.set_num_threads(int(threads))  # torch read the variable when it was imported


def is_of_launcher(variable: str) -> bool:
    """A user's GROUP_SIZE or RANKING_MODEL is not."""
    return variable in LAUNCHER_VARIABLES or variable.startswith("TORCHELASTIC_")


def leave_launcher() -> None:
    """Remove the variables of a launcher, including an earlier one in this shell: this process works alone."""
    for name in [name for name in os.environ if is_of_launcher(name)]:
        del os.environ[name]


def launched_by_megarl() -> bool:
    return LAST_WORDS in os.environ


def warn_for_job(severity: Severity, warnings: Iterable[str]) -> None:
    """Print warnings that every process of a job arrives at: in `launch`, or on rank 0 of another launcher."""
    rank = os.environ.get("RANK")
    if not rank or rank == "0" and not launched_by_megarl():
        for warning in warnings:
            warn(severity, warning)


def check_rendezvous(environment: Mapping[str, str]) -> None:
    """Raise UserError if RANK is set without the variables that must come with it."""
    if missing := [name for name in RENDEZVOUS if not environment.get(name)]:
        raise UserError(
            f"RANK={environment['RANK']} is set but {' and '.join(missing)} is not; unset RANK and WORLD_SIZE to have "
            "megarl start its ranks, or start them with torchrun or srun"
        )
    rank, size, port = (environment[name] for name in ("RANK", "WORLD_SIZE", "MASTER_PORT"))
    if not (rank.isdecimal() and size.isdecimal() and int(rank) < int(size)):
        raise UserError(f"RANK={rank} and WORLD_SIZE={size} are not a rank and a number of ranks; unset both")
    if not (port.isdecimal() and int(port) < 1 << 16):
        raise UserError(f"MASTER_PORT={port} is not a port; use a number below {1 << 16}")


def srun_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return torchrun's variables for one of several srun tasks; none elsewhere, such as in a shell of salloc."""
    step = environment.get("SLURM_STEP_ID", "")
    tasks = environment.get("SLURM_STEP_NUM_TASKS") or environment.get("SLURM_NTASKS") or "1"
    is_step = step.isdecimal() and int(step) < FIRST_RESERVED_STEP
    if not is_step or tasks in ("0", "1") or not environment.get("SLURM_PROCID"):
        return {}
    nodes = environment.get("SLURM_STEP_NODELIST") or environment.get("SLURM_JOB_NODELIST", "")
    address = environment.get("MASTER_ADDR") or first_host(nodes)
    if not address:
        raise UserError("srun's tasks need MASTER_ADDR, the name of the node of task 0; SLURM_STEP_NODELIST is not set")
    job = environment.get("SLURM_JOB_ID", "")
    number = (int(job) if job.isdecimal() else 0) + 997 * int(step)  # jobs may share a node, as may steps of one job
    counts = environment.get("SLURM_STEP_TASKS_PER_NODE") or environment.get("SLURM_TASKS_PER_NODE", "")
    here = tasks_on(int(environment.get("SLURM_NODEID") or 0), counts)
    return {
        "RANK": environment["SLURM_PROCID"],
        "WORLD_SIZE": tasks,
        "LOCAL_RANK": environment.get("SLURM_LOCALID") or "0",
        **({"LOCAL_WORLD_SIZE": here} if here else {}),
        "MASTER_ADDR": address,
        "MASTER_PORT": environment.get("MASTER_PORT") or str(20000 + number % 20000),
    }


def tasks_on(node: int, counts: str) -> str | None:
    """Return a node's number of tasks from Slurm's list: in 2(x3),1 nodes 0 to 2 have 2 and node 3 has 1."""
    each = [count for count, times in re.findall(r"(\d+)(?:\(x(\d+)\))?", counts) for _ in range(int(times or 1))]
    return each[node] if node < len(each) else None


def first_host(nodes: str) -> str:
    """Return the first host of Slurm's list: node07 of node[07-09,12],other3. Containers lack scontrol to do this."""
    first = re.match(r"(?:\[[^]]*\]|[^,\[])*", nodes)
    return re.sub(r"\[([^],-]*)[^]]*\]", r"\1", first[0]) if first else ""


def is_loss_of_a_rank(error: BaseException) -> bool:
    """Return whether this error is what a rank gets when another rank has ended, or was raised from that."""
    if type(error).__module__.startswith("megarl."):
        return error.__context__ is not None and is_loss_of_a_rank(error.__context__)
    alone = int(os.environ.get("WORLD_SIZE") or 1) == 1
    return not alone and bool(_PEER_IS_GONE.search(str(error)))


def has_torchrun() -> bool:
    """Return whether the ranks meet at torchrun's store, which is on node 0 and exists before they do."""
    return os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"


def torchrun_store(seconds: float) -> TCPStore | None:
    """Connect to torchrun's store; None if it doesn't answer: torchrun ends there when the first of its ranks ends."""
    from torch.distributed import DistError, TCPStore

    where = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    try:
        return TCPStore(*where, is_master=False, timeout=timedelta(seconds=seconds))
    except DistError:
        return None


def report_error(message: str, details: str, status: int = 1, is_final: bool = False) -> None:
    """Report one line per mistake, after `details`: to `launch`, which shows the cause, else to stderr, once a job.

    A supervisor also learns the exit `status` that follows, and whether a restart is ruled out.
    """
    message, details = redacted(message), redacted(details)
    if "RANK" in os.environ:
        first, *others = f"rank {os.environ['RANK']}: {message}".splitlines()
        cause = " ".join([first, *(line for line in others if "out of memory" in line)])  # NCCL says that last
        record_outcome(Outcome(status, cause, is_final))
    folder = os.environ.get(LAST_WORDS)
    with suppress(OSError):  # the exit status must still follow
        if folder and "RANK" in os.environ:
            (Path(folder) / f"{os.environ['RANK']}.details").write_text(printable(details))
            (Path(folder) / os.environ["RANK"]).write_text(message)
        elif _speaks_first():
            sys.stderr.write(printable(details))
            for line in error_lines(message):
                print(f"megarl: error: {line}", file=sys.stderr)


def _speaks_first() -> bool:
    """Return whether no other rank has said why the job ends. The first to end must say it, as it ends the others.

    torchrun's store tells who is first. Without a store, rank 0 speaks, and other ranks only if they outlive that.
    """
    if int(os.environ.get("WORLD_SIZE", 1)) < 2:
        return True
    if has_torchrun():
        return within(2 * STORE_SECONDS, _is_first_at_the_store, otherwise=True)  # a frozen store never answers
    if os.environ["RANK"] != "0":
        time.sleep(RANK_0_SECONDS)
    return True


def _is_first_at_the_store() -> bool:
    store = torchrun_store(STORE_SECONDS)
    attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
    try:
        return store is None or store.add(f"megarl/last_words/{attempt}", 1) == 1
    except RuntimeError:  # it has ended just now
        return True
