"""The processes that run an environment's code: starting one, checking that it can start, and listening to it."""

import asyncio
import time
import uuid
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from megarl.config import ENVIRONMENTS, Config
from megarl.environments.messages import (
    KEPT_STATES,
    STOP_SECONDS,
    CloseFailed,
    End,
    Failed,
    Ping,
    Pong,
    Progress,
    Stall,
)
from megarl.environments.tools.tool import Offer
from megarl.environments.verifiers.containers import SLOTS
from megarl.plugins.snapshot import Snapshot
from megarl.runtime.cgroups import cores, memory_limit
from megarl.runtime.distributed.rendezvous import listens_beyond_loopback
from megarl.runtime.phases import report_progress
from megarl.sample_endings import Ending
from megarl.types import ServiceDown, UserError
from megarl.workers.failures import FailureCause, WorkerDied
from megarl.workers.process import HERE, Node, WorkerHandle, WorkerSpec
from megarl.workers.services.errors import Refused
from megarl.workers.services.policy import Service
from megarl.workers.user_code import load_code

STUCK_SECONDS = 5.0  # that a process may be busy without progress of any episode; environment.seconds if that is more
PARTS = 20  # of environment.seconds, in which an episode's silence is counted
_MOST_PARTS = 10 * PARTS  # for an episode whose timeout would be scored, but whose code has to share a core
_CONTAINER_BYTES = 4 * 2**30  # twice what a usual task asks for, which leaves half of the memory to the trainer
_RUN_NAME = f"megarl-{uuid.uuid4().hex}"


class Process:
    """A process that plays episodes, and the messages that it sends about each."""

    def __init__(self, process: WorkerHandle, on_trouble: Callable[[WorkerDied | CloseFailed], None]) -> None:
        """`on_trouble` gets the process's death, unless that was asked for, and each failed clean-up."""
        self._process, self.stream, self._on_trouble = process, process.stream, on_trouble
        self.episodes: dict[int, asyncio.Queue[Any]] = {}
        self.states_keys = deque[int](maxlen=KEPT_STATES)  # of the callbacks' states that it holds
        self.rows: dict[int, int] = {}  # that it keeps, as `Shared.parcel` notes them
        self.is_lost = False  # it has ended, or has been told to
        self.is_retired = False  # it gets no new episodes: only its end stops the thread of one that has timed out
        self.stall = Stall.OWN  # of the code that has held its event loop last
        self._is_stuck = False
        self._pongs: deque[asyncio.Future[Stall]] = deque()  # one for each ping that is under way
        self._heard = 0  # messages of episodes, and of their progress, so far
        self._hearing = asyncio.create_task(self._hear())

    @property
    def is_gone(self) -> bool:
        return self._hearing.done()

    async def next(self, number: int, seconds: float, is_scored: bool = False) -> Any:
        """Return an episode's next message, or Failed after `seconds` of silence. Raises WorkerDied.

        The seconds pass in parts, and between two parts the process has to answer a ping. So however long the code of
        other episodes, or the machine, holds the process up, that costs this episode one part. If a timeout
        `is_scored`, the process is asked for its cause, and code that has had to share a core gets more time. Two
        consecutive answers must agree, because a call that has just returned looks like a stall of the episode's own.
        """
        message, patience = asyncio.create_task(self.episodes[number].get()), max(seconds, STUCK_SECONDS)
        left, heard = patience, self._heard
        previous_stall = stall = Stall.OWN
        try:
            for part in range(1, _MOST_PARTS + 1):
                await asyncio.wait([message], timeout=seconds / PARTS)
                if not message.done():
                    self._pongs.append(pong := asyncio.Future[Stall]())
                    self.stream.send(Ping(number if is_scored and part >= PARTS - 1 else None))
                while not message.done() and not pong.done():
                    began = time.monotonic()
                    await asyncio.wait([pong, message], timeout=left, return_when=asyncio.FIRST_COMPLETED)
                    left = left - (time.monotonic() - began) if self._heard == heard else patience
                    heard = self._heard
                    if left <= 0:  # no episode has progressed in all that waiting
                        self._is_stuck = True
                        self.kill()
                        await message  # which says so
                if message.done():
                    if isinstance(message.result(), WorkerDied):
                        raise message.result()
                    return message.result()
                previous_stall, stall = stall, pong.result()
                if part >= PARTS and stall is previous_stall and stall is not Stall.CPU:
                    break
                if part >= PARTS:  # the extension is bounded, so it must not look like a stalled run
                    report_progress()
            self.is_retired = True
            cause = previous_stall if stall is Stall.OWN else stall
            return timed_out(f"the environment was silent for {seconds:g} s", cause)
        finally:
            message.cancel()

    def end(self, number: int, seconds: float) -> None:
        """End an episode. A retired process is stopped after its last one."""
        del self.episodes[number]
        if not self.is_lost:
            self.stream.send(End(number))
        if self.is_retired and not self.episodes:
            self.stop(seconds)

    def stop(self, seconds: float) -> None:
        """Have the process release its episodes and exit. It is killed after `seconds`, or STOP_SECONDS if more."""
        if not self.is_lost:
            self.finish()
            asyncio.get_running_loop().call_later(max(seconds, STOP_SECONDS), self.kill)

    def finish(self) -> None:
        """Have the process release its episodes and exit. Needs no event loop."""
        self.is_lost = self.is_retired = True
        self.stream.finish()

    def kill(self) -> None:
        self.is_lost = self.is_retired = True
        self._process.kill()

    async def _hear(self) -> None:
        while True:
            try:
                message = await self.stream.receive()
            except EOFError:
                break
            if isinstance(message, Pong):
                self._pongs.popleft().set_result(message.stall)
            elif isinstance(message, Progress):
                self._heard, self.stall = self._heard + 1, message.stall
            elif isinstance(message, CloseFailed):
                self._on_trouble(message)
            elif inbox := self.episodes.get(message.number):
                self._heard += 1
                inbox.put_nowait(message)
        was_asked = self.is_lost and not self._is_stuck
        self.is_lost = self.is_retired = True
        died = await self._process.wait()
        if self._is_stuck:
            died = WorkerDied("was stuck in code that awaits nothing", FailureCause.STUCK)
        died = died.prefixed("the environment's process")
        if not was_asked:
            self._on_trouble(died)
        for inbox in self.episodes.values():
            inbox.put_nowait(died)


def timed_out(reason: str, stall: Stall) -> Failed:
    """Return the failure of an episode that has timed out in this stall."""
    cause = "" if stall is Stall.OWN else f", waiting for {stall.value}"
    return Failed(
        0, reason + cause, ending=Ending.TIMEOUT, may_be_policys=stall is Stall.OWN, is_of_server=stall is Stall.NETWORK
    )


def snapshot(config: Config) -> Snapshot:
    """Return the files of the environment as they are now."""
    return Snapshot(name for _, name in config.environment.functions)


async def start_process(config: Config, node: Node, files: Snapshot, log: Path | None = None) -> WorkerHandle:
    """Start a process that plays episodes. Raises UserError if it can't load the environment, else WorkerDied."""
    return (await _start(config, node, files, log))[0]


async def wait_for_servers(config: Config, files: Snapshot) -> None:
    """Wait until a process on this node can list the tools of all MCP servers. Raises ServiceDown."""

    async def attempt() -> None:
        try:
            (await start_process(config, HERE, files)).kill()
        except ServiceDown as down:
            raise Refused(str(down)) from None

    await Service("an MCP server", "environment", config.environment.wait_minutes, 0, attempt).call(attempt)


def container_slots(run_name: str = _RUN_NAME) -> dict[str, str]:
    """Called on the worker's node."""
    return {SLOTS: f"{run_name} {max(min(cores(), memory_limit() // _CONTAINER_BYTES), 1)}"}


async def _start(
    config: Config, node: Node, files: Snapshot, log: Path | None, trial_rows: Sequence[Mapping[str, Any]] = ()
) -> tuple[WorkerHandle, Offer | None]:
    """Also return the tools that the process offers, unless it runs a function of the user's."""
    environment = config.environment
    name = environment.name or ""
    endpoint = "127.0.0.1"  # the host of the chat endpoint
    try:
        spec = WorkerSpec(
            "megarl.environments.worker", log=log, needs_scratch=True, runs_user_code=True, unproxied=endpoint
        )
        if environment.verifiers:
            spec = replace(spec, node_variables=partial(container_slots, _RUN_NAME))
        worker = await node.spawn(replace(spec, python=None if name in ENVIRONMENTS else environment.python).on(node))
        settings = environment.model_dump() | {"name": ENVIRONMENTS.get(name, name), "trial_rows": trial_rows}
        settings["has_open_ports"] = config.rollout.placement == "ray" or listens_beyond_loopback()
        offer = await load_code(worker, files, settings)
    except WorkerDied as lost:
        raise lost.prefixed("the environment's process ended at its start: it") from None
    if offer and not environment.verifiers:
        try:
            worker.stream.send(offer.schemas())
        except UserError:
            worker.kill()
            raise
    return worker, offer


def check_environment(config: Config, trial_rows: Sequence[Mapping[str, Any]] = ()) -> Offer | None:
    """Return the tools that the environment offers, if it tells. Raises UserError if it can't be loaded, or if
    verifiers can start a container for none of `trial_rows`."""
    environment = config.environment

    async def start() -> Offer | None:
        try:
            worker, offer = await _start(config, HERE, snapshot(config), None, trial_rows)
        except WorkerDied as lost:
            raise UserError(f"{environment.setting} can't be imported: {lost}") from None
        worker.kill()
        return offer

    return asyncio.run(start())
