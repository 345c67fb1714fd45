"""The processes of the GPU check: start a part's ranks on this node, in step with the other nodes, and watch them."""

import contextlib
import json
import os
import random
import signal
import socket
import subprocess
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

from megarl.types import UserError

MEETING_SECONDS = 300  # that a node waits for the others
LOG_CHARACTERS = 4000  # of the end of a failed process's log, kept with the results
PORTS = range(20000, 29000)  # below Linux's ephemeral ports, one of which any socket may take while the ranks start
Result = dict[str, Any]


class Job:
    """This node's place among the nodes, from the variables that launch/torchrun.sh reads or from Slurm's."""

    def __init__(self) -> None:
        self.nodes = _number("NNODES", "SLURM_STEP_NUM_NODES", default=1)
        self.node = _number("NODE_RANK", "SLURM_NODEID", default=-1) if self.nodes > 1 else 0
        self.address, self._store = "127.0.0.1", None
        if self.nodes == 1:
            return
        if not 0 <= self.node < self.nodes:
            raise UserError(f"NNODES={self.nodes} needs NODE_RANK, this node's number from 0 to {self.nodes - 1}")
        if not (address := os.environ.get("MASTER_ADDR")):
            raise UserError(f"NNODES={self.nodes} needs MASTER_ADDR, the name or address of node 0")
        from torch.distributed import DistError, TCPStore

        self.address, port = address, _number("MASTER_PORT", default=29500)
        try:
            self._store = TCPStore(address, port, self.nodes, self.node == 0, timedelta(seconds=MEETING_SECONDS))
        except DistError as error:
            raise UserError(f"the nodes didn't meet at {address}:{port}: {str(error).splitlines()[0]}") from None

    def gather(self, key: str, value: Any, seconds: float = 0.0) -> list[Any]:
        """Return every node's value, in their order. Every node calls this, with a key that none has used.

        Raises UserError if a node is lost, or is much more than `seconds` behind.
        """
        if self._store is None:
            return [value]
        from torch.distributed import DistError

        keys = [f"{key}/{node}" for node in range(self.nodes)]
        try:
            self._store.set(keys[self.node], json.dumps(value))
            self._store.wait(keys, timedelta(seconds=seconds + MEETING_SECONDS))
            values = [json.loads(text) for text in self._store.multi_get(keys)]
            if self.node:
                self._store.add(f"{keys[self.node]}/read", 1)
            else:  # the store ends with this node
                self._store.wait([f"{other}/read" for other in keys[1:]])
        except DistError:
            raise UserError(f"another node has ended or hangs (at {key}); look at its output") from None
        return values

    def check_alike(self, folder: Path, ranks: int, parts: list[str]) -> None:
        """Raise UserError unless all nodes see the same folder, and start the same parts with equally many ranks."""
        mark = folder / f".{uuid.uuid4().hex}"
        mark.touch()
        marks = self.gather("marks", mark.name)
        found = self.gather("alike", [(folder / marks[0]).exists(), ranks, parts])
        mark.unlink()
        for node, (shared, *asked) in enumerate(found):
            if not shared:
                raise UserError(f"--out {folder} on node {node} is not node 0's folder; name one that all nodes share")
            if asked != found[0][1:]:
                raise UserError(f"node {node} has other ranks or parts than node 0; give all the same --ranks, --only")

    def rank_variables(self, part: str, ranks: int) -> list[dict[str, str]]:
        """Return torchrun's variables for each of this node's `ranks`. Every node calls this."""
        port = self.gather(f"{part}/port", _free_port())[0]
        common = {"MASTER_ADDR": self.address, "MASTER_PORT": port, "WORLD_SIZE": self.nodes * ranks}
        own = [{"RANK": self.node * ranks + i, "LOCAL_RANK": i, "LOCAL_WORLD_SIZE": ranks} for i in range(ranks)]
        return [{name: str(value) for name, value in (common | variables).items()} for variables in own]

    def give_up(self, part: str) -> None:
        if self._store is not None:
            with contextlib.suppress(RuntimeError):  # node 0 is lost, which `gather` reports
                self._store.set(f"{part}/given up", "")

    def has_given_up(self, part: str) -> bool:
        """Return whether a node has lost a rank of this part, so that the other ranks would wait in vain."""
        try:
            return self._store is not None and self._store.check([f"{part}/given up"])
        except RuntimeError:
            return True


def file_of(folder: Path, part: str, rank: int, suffix: str) -> Path:
    part = part.replace(":", "_")
    return folder / (f"{part}.{rank}{suffix}" if rank else f"{part}{suffix}")


def supervise(
    job: Job | None,
    part: str,
    command: list[str],
    environments: list[dict[str, str]],
    folder: Path,
    limit: float,
    show: Callable[[Result], None],
    interrupted: threading.Event,
) -> dict[str, Any]:
    """Run a process for each environment until all have ended, one fails or `limit` seconds are over.

    Returns the results that they wrote, which `show` gets as they come, what went wrong with the processes, and the
    end of a log. `job`: the other nodes run the part too.
    """
    ranks = [int(environment.get("RANK", 0)) for environment in environments]
    logs, files = ([file_of(folder, part, rank, suffix) for rank in ranks] for suffix in (".log", ".jsonl"))
    for file in files:
        file.write_text("")
    ends, shown, outcome = time.monotonic() + limit, 0, None
    with contextlib.ExitStack() as stack:
        processes = [stack.enter_context(_started(command, *one)) for one in zip(environments, logs, strict=True)]
        while outcome is None:
            time.sleep(0.2)
            codes = [process.poll() for process in processes]
            if failed := [i for i, code in enumerate(codes) if code]:
                log = logs[min(failed, key=lambda i: codes[i] or 0)]  # a killed rank takes the others down
                outcome = _fault(f"ended with {codes[logs.index(log)]}", log)
            elif None not in codes:
                outcome = {}
            elif interrupted.is_set():
                outcome = _fault("interrupted", logs[codes.index(None)])
            elif time.monotonic() > ends:
                outcome = _fault(f"stopped after {limit:.0f} s", logs[codes.index(None)])
            elif job and job.has_given_up(part):
                outcome = {}  # that node says why
            for result in _results(files[0])[shown:]:
                show(result)
                shown += 1
    if job and outcome:
        job.give_up(part)
    return {"log": _end_of(logs[0])} | outcome | {"results": [result for file in files for result in _results(file)]}


@contextlib.contextmanager
def _started(command: list[str], environment: dict[str, str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    with log.open("w") as output:
        process = subprocess.Popen(
            command, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
        )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # with whatever it left running
        process.wait()


def _free_port() -> int:
    for port in random.sample(PORTS, len(PORTS)):
        with contextlib.suppress(OSError), socket.create_server(("", port)):
            return port
    raise UserError(f"no port from {PORTS[0]} to {PORTS[-1]} is free on this node")


def _fault(what: str, log: Path) -> dict[str, str]:
    return {"fault": f"{what}; see {log}", "log": _end_of(log)}


def _end_of(log: Path) -> str:
    return log.read_text(errors="replace")[-LOG_CHARACTERS:]


def _results(file: Path) -> list[Result]:
    return [json.loads(line) for line in file.read_text().splitlines(keepends=True) if line.endswith("\n")]


def _number(*names: str, default: int) -> int:
    """Return the first of these environment variables that is set."""
    for name in names:
        if text := os.environ.get(name):
            if not text.isdecimal():
                raise UserError(f"{name}={text} is not a number")
            return int(text)
    return default
