"""How learner and engines share GPUs: when weights are synced, the learner offloads, and engines wake and sleep."""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING

import torch

from megarl.config import Config
from megarl.models.weights import Manifest
from megarl.monitoring.logger import RunLog
from megarl.resharding.boxes import Source
from megarl.rollout.engines.pool import RolloutPool
from megarl.rollout.weight_sync.clock import Clock
from megarl.rollout.weight_sync.coordinator import WeightSync
from megarl.rollout.weight_sync.transfer import DamagedWeights, WeightTransferError
from megarl.runtime.memory import GIB

if TYPE_CHECKING:
    from megarl.learner.learner import Learner
    from megarl.learner.mesh import Mesh

Weights = Callable[[], AbstractContextManager[Source]]  # provides this rank's shards; collective
RESENT = 1  # how often a failed weight sync is repeated


class Placement(ABC):
    """Every method is collective. Only rank 0 has the pool."""

    def __init__(self, config: Config, mesh: Mesh, manifest: Manifest, log: RunLog, pool: RolloutPool | None) -> None:
        self.config, self._mesh, self._log, self._pool = config, mesh, log, pool
        self._clock = pool.clock if pool else Clock()
        self.weight_sync = WeightSync(mesh, manifest, self._clock)
        self._has_adapters = bool(manifest.adapted)
        self.version = 0  # of the last sync
        self.stop_engines: Callable[[], None] | None = None  # set when a rollout is given up unfinished
        self._wake_check = WakeCheck(mesh.rank, mesh.device)

    @abstractmethod
    def after_update(self, learner: Learner, version: int) -> None:
        """The learner has new weights."""

    @abstractmethod
    def turn(self, learner: Learner, version: int) -> AbstractContextManager[None]:
        """Within the block the engines serve `version`, and the learner computes nothing."""

    def weights_of(self, learner: Learner) -> Weights:
        return partial(learner.shards, adapters=True) if self._has_adapters else learner.shards

    def claim_memory(self) -> None:
        """On a GPU, wait until the engines have measured its memory and taken their share, before the learner's."""
        if self._mesh.device.type == "cuda":
            self.wait_ready()

    def wait_ready(self) -> None:
        """Wait until the engines have started."""
        if self._pool:
            self._pool.wait_ready()
        self._mesh.barrier()

    def sync(self, weights: Weights, version: int, only_stale: bool = False) -> None:
        """Send weights to the engines, whose samples carry `version` from now on."""
        self.version, pool = version, self._pool
        self._verify()
        with weights() as source:
            for attempt in range(RESENT + 1):
                try:
                    with pool.updating(version, only_stale) if pool else nullcontext() as update:
                        self.weight_sync.run(source, update)
                    break
                except WeightTransferError as error:
                    if attempt == RESENT:
                        raise
                    self._log.say(f"{error}; repeating the weight sync")
        self._log_times()

    def sync_restarted(self, weights: Weights) -> None:
        """Give restarted engines the weights that are being served."""
        self.sync(weights, self.version, only_stale=True)

    def _verify(self) -> None:
        """Check the weights that the engines have served, if that is due. Raises DamagedWeights."""
        damage = None
        if self._pool:
            try:
                self._pool.verify()
            except DamagedWeights as error:
                damage = error
        if damage := self._mesh.broadcast(damage):
            if self.config.rollout.damaged_weights == "end":
                raise damage
            self._log.say(f"{damage}; continuing with freshly synced weights")

    def _log_times(self) -> None:
        for part, seconds in self._clock.take().items():
            self._log.add_time(f"weights_{part}", seconds)


class DisaggregatedPlacement(Placement):
    """Engines have memory of their own and never sleep. Colocated ones may too, under schedule.max_staleness."""

    def after_update(self, learner: Learner, version: int) -> None:
        with self._log.phase("weight_sync"):
            self.sync(self.weights_of(learner), version)

    def turn(self, learner: Learner, version: int) -> AbstractContextManager[None]:
        return learner.offload.training_state()  # which only frees caches: learner.offload is none


class ColocatedPlacement(Placement):
    """Learner and engines take turns with the same GPUs."""

    def after_update(self, learner: Learner, version: int) -> None:
        """Sleeping engines would lose the weights again: they get them when their turn begins."""

    @contextmanager
    def turn(self, learner: Learner, version: int) -> Iterator[None]:
        with learner.offload.training_state():  # 1. The optimizer state leaves the GPU.
            with self._log.phase("weight_sync"):
                self.sync(self.weights_of(learner), version)  # 2. Engines wake their weight memory; the sync fills it.
            with learner.offload.weights.lent():  # 3. The learner's weights leave, and engines wake their KV cache.
                self.wake()
                yield
                self.sleep()  # 4. Engines sleep, which discards their weights; then the learner's memory returns.

    def sync(self, weights: Weights, version: int, only_stale: bool = False) -> None:
        if not only_stale:
            self._wake_check.before_wake(self.config.learner.offload == "all")
        self._mesh.barrier()  # every GPU has room for the engines' weights
        super().sync(weights, version, only_stale)

    def wake(self) -> None:
        self._mesh.barrier()  # every GPU has room for the KV cache
        if self._pool:
            self._pool.wake()

    def sleep(self) -> None:
        if self.stop_engines:  # their rollout was given up unfinished
            self.stop_engines()
        else:
            self._verify()
            self._log_times()
            if self._pool:
                self._pool.sleep(briefly=self.config.carries_over)  # later steps' requests wait for the next turn
        self._mesh.barrier()  # before any rank takes its GPU again
        self._wake_check.after_sleep()

    def claim_memory(self) -> None:
        super().claim_memory()
        if self._mesh.device.type == "cuda":
            self._wake_check.before_sleep()
            self._mesh.barrier()
            self.sleep()
            self._mesh.barrier()

    def sync_restarted(self, weights: Weights) -> None:
        """They sleep first, so that this takes no more memory than any other sync."""
        if self._pool:
            self._pool.sleep(briefly=True)
        super().sync_restarted(weights)
        self.wake()


class WakeCheck:
    """Warn before a wake that can't succeed: vLLM's own error would name neither the cause nor the setting."""

    def __init__(self, rank: int, device: torch.device) -> None:
        self._rank, self._on_gpu = rank, device.type == "cuda"
        self._awake: int | None = None  # free bytes before the first sleep
        self._needed: int | None = None  # what that sleep has freed

    def before_sleep(self) -> None:
        if self._on_gpu and self._needed is None:
            self._awake = torch.cuda.mem_get_info()[0]

    def after_sleep(self) -> None:
        if self._awake is not None and self._needed is None:
            self._needed = torch.cuda.mem_get_info()[0] - self._awake

    def before_wake(self, weights_leave: bool = False) -> None:
        """Call this before the weight sync. `weights_leave`: the learner will offload what it still holds."""
        if not self._needed:
            return
        held = torch.cuda.memory_reserved()
        free, held = torch.cuda.mem_get_info()[0] + held * weights_leave, held * (not weights_leave)
        if free < self._needed:
            print(
                f"megarl: warning: rank {self._rank}'s GPU has {free / GIB:.1f} GiB free, and its engines need "
                f"{self._needed / GIB:.1f} to wake (the learner holds {held / GIB:.1f}, and "
                "NCCL more); lower rollout.gpu_memory_utilization, or use learner.offload",
                file=sys.stderr,
            )
