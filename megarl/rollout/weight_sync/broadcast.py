"""Weights for engines on other nodes: buckets go once from rank 0's node to each, over the learner's network."""

from __future__ import annotations

from typing import Any, Protocol

from torch import Tensor

from megarl.rollout.weight_sync.transfer import Message, SharedMemory, map_file


class Ranks(Protocol):
    """The part of the learner's mesh that is needed here."""

    rank: int

    def gather(self, value: Any) -> list[Any]: ...

    def subgroup(self, ranks: list[int]) -> Any: ...

    def fill(self, data: Tensor, group: Any) -> None: ...


class Copies:
    """Copies of the packers' buckets (`buckets` each) on other nodes. The first ranks of the nodes take part: rank 0
    reads the originals, the others hold the copies."""

    def __init__(self, ranks: Ranks, hosts: list[int], packers: set[int], buckets: int) -> None:
        """Collective over all ranks."""
        self._ranks, self._group = ranks, ranks.subgroup(hosts)
        holds = ranks.rank in hosts[1:]
        self._memories = [{packer: SharedMemory() for packer in packers} for _ in range(buckets)] if holds else []
        paths = ranks.gather([{packer: one.path for packer, one in of.items()} for of in self._memories])
        self._paths = {node: paths[host] for node, host in enumerate(hosts) if node}

    def spread(self, bucket: int, packed: dict[int, Message]) -> None:
        """Send this bucket of each packer to the other nodes. Collective over the first ranks of nodes."""
        for packer, message in packed.items():
            if self._memories:
                memory = self._memories[bucket][packer]
                memory.grow(message["size"])
                data = memory.data[: message["size"]]
            else:
                data = map_file(message["path"], message["size"])
            self._ranks.fill(data, self._group)
            message["copies"] = {node: paths[bucket][packer] for node, paths in self._paths.items()}

    def close(self) -> None:
        for of_packers in self._memories:
            for memory in of_packers.values():
                memory.close()
