"""The all-to-all of a round: among the learner's ranks, or in a group of ranks and vLLM workers.

The second kind is apart from every default process group, so that it can time out, be dropped and be built again.
"""

import os
import secrets
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from megarl.resharding.steps import EndpointRound
from megarl.rollout.weight_sync.transfer import WeightTransferError
from megarl.runtime.distributed.rendezvous import LOOPBACK, address_towards, loopback_store
from megarl.runtime.libraries.patches import original, patch
from megarl.runtime.messages.error_text import first_line


def _arguments(
    step: EndpointRound, outbox: Tensor, inbox: Tensor, size: int
) -> tuple[Tensor, Tensor, list[int], list[int]]:
    receives, sends = ([of.get(endpoint, 0) for endpoint in range(size)] for of in (step.receives, step.sends))
    return inbox[: sum(receives)], outbox[: sum(sends)], receives, sends


class RankGroup:
    """The learner's default group. No engine is in it, so none can hang it; NCCL adds no communicator for it."""

    def __init__(self, device: torch.device) -> None:
        self.device = device

    def exchange(self, step: EndpointRound, outbox: Tensor, inbox: Tensor) -> None:
        inbox, outbox, receives, sends = _arguments(step, outbox, inbox, dist.get_world_size())
        dist.all_to_all_single(inbox, outbox, output_split_sizes=receives, input_split_sizes=sends)

    def close(self) -> None:
        pass


@dataclass(frozen=True)
class Rendezvous:
    """Where the members of a group meet: a store that rank 0 serves."""

    host: str
    port: int
    prefix: str
    size: int
    nccl: bool
    seconds: float  # timeout of the rendezvous and of each round

    @classmethod
    def serve(cls, host: str, size: int, nccl: bool, seconds: float) -> tuple[Rendezvous, dist.TCPStore]:
        """Return a new one, and its server."""
        local = host in (LOOPBACK, "localhost")
        store = loopback_store() if local else dist.TCPStore(host, 0, is_master=True, wait_for_workers=False)
        return cls(LOOPBACK if local else host, store.port, secrets.token_hex(16), size, nccl, seconds), store


class SyncGroup:
    """Ranks and workers. Creating it and `exchange` are collective, and raise WeightTransferError instead of waiting
    for a lost member. A member that fails closes its connections, so that the others fail too."""

    def __init__(self, rendezvous: Rendezvous, endpoint: int, device: torch.device) -> None:
        self.device = device if rendezvous.nccl else torch.device("cpu")
        self._rendezvous, self._timeout = rendezvous, timedelta(seconds=rendezvous.seconds)
        self._backend: Any = None
        self._attempt("could not be formed", lambda: self._join(endpoint))

    def exchange(self, step: EndpointRound, outbox: Tensor, inbox: Tensor) -> None:
        arguments = _arguments(step, outbox, inbox, self._rendezvous.size)
        self._attempt("failed", lambda: self._all_to_all(arguments))

    def close(self) -> None:
        backend, self._backend = self._backend, None  # gloo closes its sockets with the last reference
        if backend and self._rendezvous.nccl:
            backend.abort()

    def _attempt(self, what: str, action: Callable[[], None]) -> None:
        try:
            return action()
        except (RuntimeError, OSError) as error:
            reason = first_line(error)[:200]
        self.close()  # out here, where no traceback keeps the backend alive
        raise WeightTransferError(f"the process group of ranks and engines {what}: {reason}")

    def _join(self, endpoint: int) -> None:
        at = self._rendezvous
        store = dist.PrefixStore(at.prefix, dist.TCPStore(at.host, at.port, timeout=self._timeout))
        options: Any = (
            dist.ProcessGroupNCCL.Options if at.nccl else original(dist.ProcessGroupGloo, "ProcessGroupGloo._Options")
        )()
        patch(options, "Options._timeout", self._timeout)
        if at.nccl:
            options.config.blocking = 0  # else connecting to a dead peer couldn't be aborted
            # Without torch's watchdog, which would end the process: a failed wait raises instead.
            with _environment(TORCH_NCCL_BLOCKING_WAIT="1", TORCH_NCCL_ASYNC_ERROR_HANDLING="0"):
                self._backend = dist.ProcessGroupNCCL(store, endpoint, at.size, options)
        else:
            device = dist.ProcessGroupGloo.create_device(hostname=address_towards(at.host, at.port))
            patch(options, "Options._devices", [device])
            self._backend = dist.ProcessGroupGloo(store, endpoint, at.size, options)

    def _all_to_all(self, arguments: tuple[Any, ...]) -> None:
        options = dist.AllToAllOptions()
        options.timeout = self._timeout
        alarm = threading.Timer(self._rendezvous.seconds, self._backend.abort)  # the launch itself may block
        if self._rendezvous.nccl:
            alarm.start()
        try:
            self._backend.alltoall_base(*arguments, options).wait()
        finally:
            alarm.cancel()


Group = RankGroup | SyncGroup  # `device` is that of the buffers


@contextmanager
def _environment(**variables: str) -> Iterator[None]:
    before = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            del os.environ[name]
        os.environ.update(before)
