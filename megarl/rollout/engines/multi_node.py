"""An engine whose tensor-parallel workers lie on several nodes.

It has one process on each. The leader, on the first node, is the engine as the trainer knows it; the followers only run
their node's vLLM workers, which the leader commands. If any of them dies, the engine is dead.
"""

import asyncio
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from megarl.rollout.engines.engine import Engine, SingleNodeLauncher
from megarl.rollout.engines.messages import FindPort, Start
from megarl.workers.failures import WorkerDied


class MultiNodeEngine:
    """The processes of one engine, the leader first, and the addresses of their nodes."""

    def __init__(self, parts: Sequence[Engine], addresses: Sequence[str], port: int) -> None:
        self.parts, self._addresses, self._port = parts, addresses, port
        self._error: WorkerDied | None = None  # of the first follower that died
        self._watching = [asyncio.create_task(self._watch(rank)) for rank in range(1, len(parts))]

    def send(self, message: Any) -> None:
        if not isinstance(message, Start):
            return self.parts[0].send(message)
        shared = message.options | {
            "distributed_executor_backend": "mp",
            "nnodes": len(self.parts),
            "master_addr": self._addresses[0],
            "master_port": self._port,
        }
        for rank, (part, address) in enumerate(zip(self.parts, self._addresses, strict=True)):
            part.send(replace(message, options=shared | {"node_rank": rank}, address=address))

    async def receive(self) -> Any:
        try:
            return await self.parts[0].receive()
        except WorkerDied as died:
            raise self._error or died from None

    def kill(self) -> None:
        for task in self._watching:
            task.cancel()
        for part in self.parts:
            part.kill()

    async def _watch(self, rank: int) -> None:
        try:
            await self.parts[rank].receive()  # a follower sends nothing but its end
        except WorkerDied as died:
            self._error = WorkerDied(f"on node {rank} of its {len(self.parts)} ({self._addresses[rank]}): {died}")
        self.kill()


@dataclass(frozen=True)
class MultiNodeLauncher:
    """Starts engines that span several nodes."""

    launchers: Sequence[SingleNodeLauncher]
    addresses: Callable[[], list[str]]  # at which they reach each other; known once their agents have connected

    @property
    def host(self) -> str:
        return " and ".join(launcher.host for launcher in self.launchers)

    async def start(self, index: int, life: int, log_path: Path) -> MultiNodeEngine:
        parts: list[Engine] = []
        secret = secrets.token_hex(32)
        try:
            for rank, launcher in enumerate(self.launchers):
                path = log_path.with_suffix(f".node_{rank}.log") if rank else log_path
                parts.append(await launcher.start(index, life, path, secret))
            parts[0].send(FindPort())
            return MultiNodeEngine(parts, self.addresses(), await parts[0].receive())
        except BaseException:
            for part in parts:
                part.kill()
            raise
