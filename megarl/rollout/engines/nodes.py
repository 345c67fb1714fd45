"""The nodes of a run, and which of them each engine is started on."""

import asyncio
import itertools
from collections.abc import Callable
from functools import partial

from megarl.config import Config
from megarl.rollout.engines.engine import EngineLauncher, SingleNodeLauncher, check_node_count
from megarl.rollout.engines.multi_node import MultiNodeLauncher
from megarl.workers.connection import Invitation, Listener
from megarl.workers.node_agent import RemoteNode
from megarl.workers.process import HERE, Node


class Nodes:
    """The nodes that run engines: this one, if `here`, and others, which connect to its port.

    A place is a node, or rollout.nodes_per_engine consecutive ones. Engine i belongs to place i % places.
    """

    def __init__(self, config: Config, count: int, say: Callable[[str], object], here: bool = True) -> None:
        each = config.rollout.nodes_per_engine
        check_node_count(config, count)
        self._listener = Listener(say)
        numbers = itertools.count(count)  # of workers' connections; that of an agent has its node's number
        self.others = [RemoteNode(self._listener, node, numbers) for node in range(int(here), count)]
        nodes: list[Node] = [*([HERE] if here else []), *self.others]
        launchers = [SingleNodeLauncher(config, count, node) for node in nodes]
        self.places: list[EngineLauncher] = [*launchers]
        if each > 1:
            spans = [slice(first, first + each) for first in range(0, count, each)]
            self.places = [MultiNodeLauncher(launchers[span], partial(self._addresses, span)) for span in spans]
        self._here = here

    @property
    def invitation(self) -> Invitation:
        return self._listener.invitation

    async def meet(self) -> None:
        """Wait until all agents have connected. Raises WorkerDied."""
        meetings = [asyncio.create_task(node.meet()) for node in self.others]
        self._listening = asyncio.create_task(self._listener.listen())
        await asyncio.gather(*meetings)

    def close(self) -> None:
        """Close the connections to the agents, which makes them end."""
        for node in self.others:
            node.close()
        self._listener.close()

    def _addresses(self, nodes: slice) -> list[str]:
        """Return the addresses at which these nodes reach each other."""
        own = [self.others[0].own_address] if self._here else []
        return [*own, *(node.address for node in self.others)][nodes]
