"""Start the ranks of a run on this machine, as torchrun does, and report in one line why they ended."""

import os
import pickle
import sys
import tempfile
import uuid
from pathlib import Path
from typing import Any

from megarl.config import Config, LearnerConfig
from megarl.run.attempts import LAUNCHER, last_attempt, log_end, note_failure
from megarl.run.stopping import TERMINATED, TIME_IS_UP, Interrupted, Stopped
from megarl.runtime.cgroups import cores
from megarl.runtime.distributed.rank import LAST_WORDS, USER_ERROR
from megarl.runtime.distributed.rendezvous import LOOPBACK, loopback_interfaces, reach_ray_engines
from megarl.runtime.machine import usable_gpus
from megarl.runtime.memory import LARGE_PAGES
from megarl.runtime.messages.log import unwritten
from megarl.runtime.messages.terminal import note
from megarl.runtime.processes import describe_exit, python_command, python_path
from megarl.types import UserError

FOUND = "found"  # file beside the ranks' last words


class RunFailed(RuntimeError):
    """A rank ended the run; the message names the first rank that failed and what to do."""

    def __init__(self, failure: str = "", advice: str = "", was_killed: bool = False) -> None:
        super().__init__(failure + advice)
        self.failure, self.was_killed = failure, was_killed


def launch(config: Config, arguments: list[str], found: Any) -> None:
    """Run `megarl ARGUMENTS` on the config's number of ranks and wait for them. Raises UserError or RunFailed,
    and Stopped if they have saved because of SIGTERM or a time limit; after Ctrl-C, KeyboardInterrupt.

    Rank 0 gets `found`, which the caller has already read for it.
    """
    from torch.distributed.elastic.multiprocessing import Std
    from torch.distributed.launcher.api import LaunchConfig

    from megarl.run.supervision.torchrun import RankLogs, run_ranks

    gpus = usable_gpus()
    ranks = rank_count(config.learner, gpus)
    if gpus > ranks and config.learner.world_size is None:
        note(
            f"{ranks} ranks on {gpus} GPUs: the parallel sizes need a rank count that is a multiple of "
            f"{config.learner.fewest_ranks}"
        )
    logs = Path(config.run.dir) / "logs"
    try:
        logs.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UserError(f"run.dir={config.run.dir} can't be created ({error.strerror})") from None
    launch_config = LaunchConfig(
        min_nodes=1,
        max_nodes=1,
        nproc_per_node=ranks,
        run_id=uuid.uuid4().hex,
        local_addr=LOOPBACK,
        max_restarts=0,
        monitor_interval=0.5,
        # Rank 0 prints to the terminal, the others to files.
        logs_specs=RankLogs(log_dir=str(logs), redirects={rank: Std.ALL for rank in range(1, ranks)}),
    )
    with tempfile.TemporaryDirectory() as last_words:
        os.environ |= python_path() | {LAST_WORDS: last_words}
        (Path(last_words) / FOUND).write_bytes(pickle.dumps((found, [*unwritten])))
        unwritten.clear()
        if config.rollout.placement == "ray":
            reach_ray_engines()
        for name, value in rank_environment(ranks, gpus, cores()).items():
            os.environ.setdefault(name, value)
        earlier = last_attempt(logs.parent)
        try:
            failed = run_ranks(launch_config, sys.executable, python_command("megarl.cli", *arguments)[1:])
        except Interrupted:
            if any(Path(last_words).glob("[0-9]*")):  # they had not reached a step, and have said nothing
                raise KeyboardInterrupt from None
            raise
        except KeyboardInterrupt:
            if last_attempt(logs.parent) != earlier:
                log_end(logs.parent)
            raise
        if not failed:
            return
        rank, code = failed
        words = Path(last_words) / str(rank)
        said = words.read_text() if words.exists() else None
        if code in (TERMINATED, TIME_IS_UP):
            raise KeyboardInterrupt if said else Stopped(code)
        if said:
            sys.stderr.write(words.with_suffix(".details").read_text())
        if code == USER_ERROR and said:
            if rank and last_attempt(logs.parent) != earlier:
                log_end(logs.parent, f"rank {rank}: {said}")
            raise UserError(said)
        resume = ", continue with --resume" if (logs.parent / "checkpoints/LATEST").exists() else ""
        why = f": {said}" if said else f" {describe_exit(code)}"
        if (attempt := last_attempt(logs.parent)) != earlier:
            note_failure(logs.parent, min(attempt, earlier + 1), LAUNCHER, f"rank {rank}{why}")
            if rank or not said:  # else rank 0 has logged it
                log_end(logs.parent, f"rank {rank}{why}")
        raise RunFailed(f"rank {rank}{why}", f"; logs are in {logs}{resume}", was_killed=code < 0)


def found_by_launch() -> Any:
    """Return, in a rank, what `launch` was given as `found`. The messages of its checks join this rank's log."""
    found, lines = pickle.loads((Path(os.environ[LAST_WORDS]) / FOUND).read_bytes())
    unwritten.extendleft(reversed(lines))
    return found


def rank_count(learner: LearnerConfig, gpus: int) -> int:
    """Return how many ranks this machine gets: as many as configured, else as many whole models as it has GPUs for."""
    size = learner.fewest_ranks
    ranks = learner.world_size or max(gpus // size, 1) * size
    if 0 < gpus < ranks:
        what = "world_size" if learner.world_size else learner.factors
        fewer = f"learner.world_size={gpus // size * size}"
        if gpus < size:
            sizes = [name for name, value in learner if name.endswith("_parallel_size") and value not in (None, 1)]
            fewer = " ".join([f"learner.world_size={gpus}", *(f"learner.{name}=1" for name in sizes)])
        raise UserError(
            f"learner.{what}={ranks} is more than this machine's {gpus} GPUs; use a layout of megarl plan CONFIG "
            f"--gpus {gpus}, or for a small model {fewer}"
        )
    return ranks


def rank_environment(ranks: int, gpus: int, cores: int) -> dict[str, str]:
    """Return the environment variables of ranks on one machine; values that the user has set take precedence."""
    if gpus:
        environment = {"OMP_NUM_THREADS": str(max(cores // ranks, 1))}
    else:  # more threads than cores would compete
        environment = {"OMP_NUM_THREADS": "1", "GLIBC_TUNABLES": LARGE_PAGES}
    return environment | loopback_interfaces()
