"""Engines, and workers for rewards and environments, on other nodes. A host on each node starts and kills them for
rank 0, to which all of them connect."""

from __future__ import annotations

import asyncio
import itertools
import socket
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from megarl.config import Config
from megarl.rollout.engines.engine import (
    Here,
    Place,
    StreamEngine,
    check_node_count,
    start_worker,
)
from megarl.rollout.engines.messages import Ended, Kill, Launch, Spawn
from megarl.rollout.engines.multi_node import NodeGroup
from megarl.types import UserError
from megarl.workers.background import Background
from megarl.workers.connection import Door, Invitation, limit_delivery
from megarl.workers.failures import WorkerDied
from megarl.workers.ipc import Stream
from megarl.workers.process import Child, Command, ProcessGroup

JOIN_SECONDS = 300.0  # for a host to connect to rank 0, and for each engine that it launches after that
END_SECONDS = 10.0  # for a host to report how an engine ended, after its connection was lost
POLL_SECONDS = 0.1  # between two checks whether a child process lives


class Host:
    """Runs the engines of a node without rank 0, until `close` or until rank 0 is gone. Raises OSError if rank 0 can't
    be reached."""

    def __init__(self, config: Config, invitation: Invitation, node: int, nodes: int) -> None:
        self._config, self._invitation, self._node, self._nodes = config, invitation, node, nodes
        self._launched: dict[int, asyncio.Task[None]] = {}
        self._background = Background("rollout host")
        try:
            self._stream = self._background.run(self._join())
        except BaseException:
            self._background.close()
            raise
        self._served = self._background.start(self._serve())

    def close(self, wait: bool) -> None:
        """Kill the engines; with `wait`, only when rank 0 no longer needs them."""
        if wait:
            self._served.result()
        self._background.close()

    async def _join(self) -> Stream:
        connected = await self._invitation.accept(self._node)
        limit_delivery(connected)
        return await Stream.open(connected)

    async def _serve(self) -> None:
        try:
            while True:
                match await self._stream.receive():
                    case Launch() as launch:
                        self._launched[launch.number] = asyncio.create_task(self._run(launch))
                    case Spawn() as spawn:
                        self._launched[spawn.number] = asyncio.create_task(self._keep(spawn))
                    case Kill(number):
                        self._launched[number].cancel()
        except EOFError:  # rank 0 is gone, or has finished
            pass
        finally:
            for task in self._launched.values():
                task.cancel()
            await asyncio.gather(*self._launched.values(), return_exceptions=True)
            self._stream.close()

    async def _run(self, launch: Launch) -> None:
        """Run an engine's process from its start to its end, and report how it ended."""
        number, path = launch.number, Path(launch.log_path)
        try:
            with await self._invitation.accept(number) as connected:
                worker = start_worker(self._config, launch.index, launch.life, path, connected, self._nodes)
        except (OSError, UserError) as error:
            self._stream.send(Ended(number, WorkerDied(f"it could not be started: {error}")))
            return
        try:
            while worker.process.poll() is None:
                await asyncio.sleep(POLL_SECONDS)
        finally:
            worker.kill()
            self._stream.send(Ended(number, WorkerDied.from_exit(worker.process.wait()).prefixed("its process")))

    async def _keep(self, spawn: Spawn) -> None:
        """Keep a worker until it is killed, then report how it ended. Rank 0 sees an early end on its connection."""
        try:
            group = ProcessGroup(spawn.command, await self._invitation.accept(spawn.number))
        except OSError as error:
            self._stream.send(Ended(spawn.number, WorkerDied(f"could not be started: {error}")))
            return
        try:
            await asyncio.Future()
        finally:
            self._stream.send(Ended(spawn.number, group.kill()))


class RemoteEngine(StreamEngine):
    """An engine that is a child process of another node's host."""

    def __init__(self, stream: Stream, node: int, end: asyncio.Future[WorkerDied], kill: Callable[[], None]) -> None:
        super().__init__(stream)
        self._node, self._end, self._kill = node, end, kill

    def kill(self) -> None:
        self._stream.close()
        self._kill()

    async def _how_it_ended(self) -> WorkerDied:
        await asyncio.wait([self._end], timeout=END_SECONDS)
        return self._end.result() if self._end.done() else WorkerDied("its connection is lost")


class Node:
    """Another node, as rank 0 sees it."""

    def __init__(self, door: Door, node: int, numbers: Iterator[int]) -> None:
        self._door, self._node, self._numbers = door, node, numbers
        self._host: Stream | None = None
        self._ends: dict[int, asyncio.Future[WorkerDied]] = {}  # number of a launched process -> how it ended
        self._hang_ups: dict[int, Callable[[], None]] = {}  # and what closes its connection
        self.name = f"node {node}"
        self._replacing = asyncio.Lock()
        self.start_host: Callable[[], Awaitable[None]] | None = None  # replaces a lost host; raises WorkerDied
        self.address = self.own_address = ""  # of this node and of rank 0's, on the host's connection

    async def meet(self) -> None:
        """Wait for the node's host to connect. Raises WorkerDied if it doesn't."""
        try:
            connected = await asyncio.wait_for(self._door.expect(self._node), JOIN_SECONDS)
        except TimeoutError:
            raise WorkerDied(f"node {self._node} has not connected within {JOIN_SECONDS:.0f} s") from None
        limit_delivery(connected)
        ends = (connected.getpeername(), connected.getsockname())
        self.address, self.own_address = (end[0].removeprefix("::ffff:") for end in ends)
        self._host, self._loop = await Stream.open(connected), asyncio.get_running_loop()
        self._hearing = asyncio.create_task(self._hear(self._host))

    async def start(self, index: int, life: int, log_path: Path) -> RemoteEngine:
        async with self._replacing:
            if not self._host and self.start_host:
                meeting = asyncio.create_task(self.meet())
                try:
                    await asyncio.gather(meeting, self.start_host())
                finally:
                    meeting.cancel()
        number, connected, end = await self._launch(
            lambda number: Launch(number, index, life, str(log_path.absolute()))
        )
        stream = await Stream.open(connected)
        self._hang_ups[number] = stream.close
        return RemoteEngine(stream, self._node, end, lambda: self._kill(number))

    async def spawn(self, command: Command) -> Child:
        """Start a worker, from any event loop. Raises WorkerDied."""

        def on_own_loop(coroutine: Any) -> Any:
            return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(coroutine, self._loop))

        async def launch() -> tuple[int, socket.socket, asyncio.Future[WorkerDied]]:
            number, connected, end = await self._launch(lambda number: Spawn(number, command))
            self._hang_ups[number] = partial(_hang_up, connected)
            return number, connected, end

        async def how() -> WorkerDied:
            await asyncio.wait([end], timeout=END_SECONDS)
            return end.result() if end.done() and self._host else WorkerDied(f"was lost with {self.name}")

        def kill() -> None:
            with suppress(RuntimeError):  # the loop is closed, and the host has killed its workers
                self._loop.call_soon_threadsafe(self._kill, number)

        try:
            if not self._host:
                raise WorkerDied(self._lost)
            number, connected, end = await on_own_loop(launch())
        except WorkerDied as error:
            raise WorkerDied(f"did not start ({error})") from None
        return Child(connected, kill, lambda: on_own_loop(how()))

    async def _launch(self, message: Callable[[int], object]) -> tuple[int, socket.socket, asyncio.Future[WorkerDied]]:
        """Have the host start a process. Return its number, its connection, and how it will end. Raises WorkerDied."""
        if not self._host:
            raise WorkerDied(self._lost)
        number = next(self._numbers)
        arrival, end = self._door.expect(number), asyncio.get_running_loop().create_future()
        self._ends[number] = end
        self._host.send(message(number))
        await asyncio.wait([arrival, end], timeout=JOIN_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        if not arrival.done():
            arrival.cancel()
            self._kill(number)
            raise end.result() if end.done() else WorkerDied(f"it has not connected within {JOIN_SECONDS:.0f} s")
        return number, arrival.result(), end

    def close(self) -> None:
        if self._host:
            self._host.close()

    @property
    def _lost(self) -> str:
        return f"node {self._node} is gone"

    def _kill(self, number: int) -> None:
        if self._host and number in self._ends:
            self._host.send(Kill(number))

    async def _hear(self, host: Stream) -> None:
        try:
            with suppress(EOFError):
                while True:
                    ended = await host.receive()
                    self._ends.pop(ended.number).set_result(ended.how)
                    self._hang_ups.pop(ended.number, None)
        finally:  # whatever the cause, the host will report nothing more about its processes
            self._host = None
            host.close()  # the node waits for it at the end of a run
            for end in self._ends.values():
                end.set_result(WorkerDied(self._lost))
            self._ends.clear()
            while self._hang_ups:  # an engine's own connection may never notice that its node is gone
                self._hang_ups.popitem()[1]()


def _hang_up(connected: socket.socket) -> None:
    """End a connection that another thread reads."""
    with suppress(OSError):
        connected.shutdown(socket.SHUT_RDWR)


class Nodes:
    """The nodes that run engines: this one, if `here`, and others, which connect through a door.

    A place is a node, or rollout.nodes_per_engine consecutive ones. Engine i belongs to place i % places.
    """

    def __init__(self, config: Config, count: int, say: Callable[[str], object], here: bool = True) -> None:
        each = config.rollout.nodes_per_engine
        check_node_count(config, count)
        self._door = Door(say)
        numbers = itertools.count(count)  # of engines' connections; that of a host has its node's number
        self._others = [Node(self._door, node, numbers) for node in range(int(here), count)]
        nodes: list[Place] = [*([Here(config, count)] if here else []), *self._others]
        self.places = nodes
        if each > 1:
            spans = [slice(first, first + each) for first in range(0, count, each)]
            self.places = [NodeGroup(nodes[span], partial(self._addresses, span)) for span in spans]
        self._here = here

    @property
    def others(self) -> list[Node]:
        return self._others

    @property
    def invitation(self) -> Invitation:
        return self._door.invitation

    async def meet(self) -> None:
        """Wait until all hosts have connected. Raises WorkerDied."""
        meetings = [asyncio.create_task(node.meet()) for node in self._others]
        self._listening = asyncio.create_task(self._door.listen())
        await asyncio.gather(*meetings)

    def close(self) -> None:
        """Close the connections to the hosts, which makes them end."""
        for node in self._others:
            node.close()
        self._door.close()

    def _addresses(self, nodes: slice) -> list[str]:
        """Return the addresses at which these nodes reach each other."""
        own = [self._others[0].own_address] if self._here else []
        return [*own, *(node.address for node in self._others)][nodes]
