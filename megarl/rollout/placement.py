"""How learner and engines share GPUs: when weights are synced, the learner offloads, and engines wake and sleep."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from typing import TYPE_CHECKING

import torch

from megarl.config import Config
from megarl.models.adapters import is_of_expert
from megarl.models.weights import Manifest
from megarl.monitoring.logger import RunLog
from megarl.planner.sizes import KV_CACHE_BYTES
from megarl.resharding.boxes import Source
from megarl.rollout.engines.pool import RolloutPool
from megarl.rollout.weight_sync.clock import Clock
from megarl.rollout.weight_sync.coordinator import WeightSync
from megarl.rollout.weight_sync.transfer import DamagedWeights, WeightTransferError
from megarl.runtime.memory import GIB
from megarl.runtime.messages.log import ADVICE, CORRECTED, alarm
from megarl.runtime.messages.terminal import warn

if TYPE_CHECKING:
    from megarl.learner.learner import Learner
    from megarl.learner.mesh import Mesh

Weights = Callable[[], AbstractContextManager[Source]]  # its context yields this rank's weight shards; collective
CROWDED_BYTES = 8 * GIB  # with less free memory, an engine may lack room for its activations
SYNC_RETRIES = 1  # how many times a failed weight sync is repeated


class Placement(ABC):
    """Coordinates weight syncs and the use of GPU memory between the learner and the engines.

    Every method is collective: all ranks must call it. Only rank 0 has the pool of engines.
    """

    def __init__(
        self,
        config: Config,
        mesh: Mesh,
        manifest: Manifest,
        log: RunLog,
        pool: RolloutPool | None,
        on_error: Callable[[Exception], None],
        abandon: Callable[[], None],
    ) -> None:
        """After an error of the engines that `on_error` doesn't raise, all ranks call `abandon` to set stop_engines."""
        self.config = config
        self._mesh = mesh
        self._log = log
        self._pool = pool
        self._clock = pool.clock if pool else Clock()
        self.weight_sync = WeightSync(mesh, manifest, self._clock)
        self._has_adapters = bool(manifest.adapted)
        self._has_expert_adapters = any(map(is_of_expert, manifest.adapted))
        self.version = 0  # the weight version of the last sync
        self.stop_engines: Callable[[], None] | None = None  # set when an unfinished rollout is abandoned
        self.on_error = on_error
        self.abandon = abandon
        self._wake_check = WakeCheck(mesh.rank, mesh.device)

    @abstractmethod
    def after_update(self, learner: Learner, version: int) -> None:
        """React to the learner's new weights: sync them to the engines now, or leave that to the engines' next turn."""

    @abstractmethod
    def turn(self, learner: Learner, version: int) -> AbstractContextManager[None]:
        """Return a context within which the engines serve weight `version` and the learner must not compute."""

    def weights_of(self, learner: Learner) -> Weights:
        """Return a function that opens this rank's weight shards for a sync, with LoRA adapters if engines use them."""
        if not self._has_adapters:
            return learner.shards
        return partial(learner.shards, adapters=True, expert_adapters=self._has_expert_adapters)

    def claim_memory(self) -> None:
        """On GPUs, wait until engines that measure the free memory have done so, before the learner allocates any."""
        is_sized = KV_CACHE_BYTES in self.config.rollout.vllm and not self.config.engines_sleep
        if self._mesh.device.type == "cuda" and not is_sized:
            self.wait_ready()

    def wait_ready(self) -> None:
        """Block all ranks until the engines have started."""
        if self._pool:
            self._pool.wait_ready()
        self._mesh.barrier()

    def sync(self, weights: Weights, version: int, only_stale: bool = False) -> None:
        """Send weights to all engines, or only to stale ones. Their samples carry `version` from now on.

        The old weights are verified first, if that is due. A failed transfer is repeated up to SYNC_RETRIES times;
        then its WeightTransferError goes to `on_error`.
        """
        self.version = version
        self._verify_engine_weights()
        with weights() as source:
            for attempt in range(SYNC_RETRIES + 1):
                try:
                    self._transfer(source, version, only_stale)
                    break
                except WeightTransferError as error:
                    if attempt < SYNC_RETRIES:
                        self._log.say(
                            alarm(CORRECTED, f"{error}; repeating the weight sync", name="weight_sync_repeated")
                        )
                    else:
                        self.on_error(error)
                        self.abandon()
        self._log_sync_times()

    def sync_restarted(self, weights: Weights) -> None:
        """Send the weights to restarted engines only, under the version that the other engines are serving."""
        self.sync(weights, self.version, only_stale=True)

    def _transfer(self, source: Source, version: int, only_stale: bool) -> None:
        """Pause the engines, send them the weights, and let them continue."""
        with ExitStack() as pause:
            paused_engines = self._command(lambda pool: pause.enter_context(pool.updating(version, only_stale)))
            if not self.stop_engines:
                self.weight_sync.run(source, paused_engines)
                self._command(lambda _: pause.close())

    def _command[T](self, work: Callable[[RolloutPool], T]) -> T | None:
        """On rank 0, call `work` with the pool and return its result, unless the rollout has been abandoned.

        All ranks raise its WeightTransferError. Any other error goes to `on_error`, and abandons the rollout.
        """
        result = transfer_error = None
        has_failed = False
        try:
            if self._pool and not self.stop_engines:
                result = work(self._pool)
        except WeightTransferError as error:
            transfer_error = error.prefixed()
        except Exception as error:
            self.on_error(error)
            has_failed = True
        transfer_error, has_failed = self._mesh.broadcast((transfer_error, has_failed))
        if transfer_error:
            raise transfer_error.prefixed()
        if has_failed:
            self.abandon()
        return result

    def _verify_engine_weights(self) -> None:
        """Check that the engines' weights haven't changed since the last sync, if rollout.verify_every asks for it.

        If they have changed, all ranks raise DamagedWeights under rollout.damaged_weights=end; otherwise it is logged.
        """
        try:
            self._command(lambda pool: pool.verify())
        except DamagedWeights as damage:
            if self.config.rollout.damaged_weights == "end":
                raise
            self._log.say(alarm(CORRECTED, f"{damage}; continuing with freshly synced weights", name="damaged_weights"))

    def _log_sync_times(self) -> None:
        """Log the seconds spent on each part of weight syncs since the last call, as the times weights_<part>."""
        for part, seconds in self._clock.take().items():
            self._log.add_time(f"weights_{part}", seconds)


class DisaggregatedPlacement(Placement):
    """The placement of engines that have their own GPU memory and never sleep.

    Colocated engines use it too, where a GPU has room for both sides or they generate during updates.
    """

    def after_update(self, learner: Learner, version: int) -> None:
        """Sync the learner's new weights to the engines at once."""
        with self._log.phase("weight_sync"):
            self.sync(self.weights_of(learner), version)

    def turn(self, learner: Learner, version: int) -> AbstractContextManager[None]:
        """Return the context for a rollout: the engines have their weights, and need none of the learner's memory.

        The learner keeps its cached memory unless the GPU is nearly full, since mapping it again takes time.
        """
        if self._mesh.device.type == "cuda" and torch.cuda.mem_get_info()[0] < CROWDED_BYTES:
            torch.cuda.empty_cache()
        return learner.offload.training_state()  # with this placement, the setting learner.offload is none


class ColocatedPlacement(Placement):
    """The placement in which the learner and the engines take turns on the same GPUs."""

    def after_update(self, learner: Learner, version: int) -> None:
        """Do nothing: sleeping engines can't keep weights, so they get the new ones when their next turn begins."""

    @contextmanager
    def turn(self, learner: Learner, version: int) -> Iterator[None]:
        """Hand the GPUs to the engines for the block, with the learner's weights as `version`; then take them back."""
        with learner.offload.training_state():  # 1. The optimizer state leaves the GPU.
            torch.cuda.empty_cache()
            with self._log.phase("weight_sync"):
                self.sync(self.weights_of(learner), version)  # 2. Engines wake their weight memory; the sync fills it.
            with learner.offload.weights.lent():  # 3. The learner's weights leave, and engines wake their KV cache.
                torch.cuda.empty_cache()  # what the sync has cached
                self.wake()
                yield
                self.sleep()  # 4. Engines sleep, which discards their weights; then the learner's memory returns.

    def sync(self, weights: Weights, version: int, only_stale: bool = False) -> None:
        """Send weights to the engines as `Placement.sync` does, once every rank has made room on its GPU.

        Unless only stale engines are synced, first warn if this GPU has too little free memory for its engines to wake.
        """
        if not only_stale:
            self._wake_check.before_wake(self.config.learner.offload == "all")
        self._mesh.barrier()  # every GPU has room for the engines' weights
        super().sync(weights, version, only_stale)

    def wake(self) -> None:
        """Wait until all ranks have made room on their GPUs; then have the engines reallocate their KV caches."""
        self._mesh.barrier()  # every GPU has room for the KV cache
        self._command(lambda pool: pool.wake())

    def sleep(self) -> None:
        """Put the engines to sleep, and block all ranks until the engines' GPU memory is free.

        The engines' weights are verified first, if that is due. If their rollout was abandoned unfinished, the engines
        are stopped instead.
        """
        self._verify_engine_weights()
        self._log_sync_times()
        self._command(lambda pool: pool.sleep(self.config.carries_over))  # later steps' requests wait for the next turn
        if self.stop_engines:
            self.stop_engines()
        self._mesh.barrier()  # before any rank takes its GPU again
        self._wake_check.after_sleep()

    def claim_memory(self) -> None:
        """On GPUs, wait until the engines have started; then put them to sleep and measure the memory that frees."""
        super().claim_memory()
        if self._mesh.device.type == "cuda":
            self._wake_check.before_sleep()
            self._mesh.barrier()
            self.sleep()
            self._mesh.barrier()

    def sync_restarted(self, weights: Weights) -> None:
        """Put all engines to sleep, send them the weights of the current version again, and wake them.

        This is how restarted engines get weights. Sleeping first keeps the sync's memory within that of any other sync.
        """
        self._command(lambda pool: pool.sleep(briefly=True))
        super().sync_restarted(weights)
        self.wake()


class WakeCheck:
    """Warns if a GPU has too little free memory for its engines to wake.

    vLLM's own error would name neither the cause nor the setting to change.
    """

    def __init__(self, rank: int, device: torch.device) -> None:
        self._rank = rank
        self._on_gpu = device.type == "cuda"
        self._awake: int | None = None  # the GPU's free bytes before the engines' first sleep
        self._needed: int | None = None  # the bytes that the first sleep freed, which the engines need to wake

    def before_sleep(self) -> None:
        """Record the GPU's free memory before the engines' first sleep. After that sleep, or on a CPU, do nothing."""
        if self._on_gpu and self._needed is None:
            self._awake = torch.cuda.mem_get_info()[0]

    def after_sleep(self) -> None:
        """Record the GPU memory freed by the engines' first sleep, which they need to wake. Later calls do nothing."""
        if self._awake is not None and self._needed is None:
            self._needed = torch.cuda.mem_get_info()[0] - self._awake

    def before_wake(self, will_offload_weights: bool = False) -> None:
        """Print a warning if the GPU has less free memory than the engines need to wake. Call this before the sync.

        With `will_offload_weights`, the memory that the learner still holds counts as free.
        """
        if not self._needed:
            return
        learner_bytes = torch.cuda.memory_reserved()
        free_bytes = torch.cuda.mem_get_info()[0]
        if will_offload_weights:
            free_bytes += learner_bytes
            learner_bytes = 0
        if free_bytes < self._needed:
            warn(
                ADVICE,
                f"rank {self._rank}'s GPU has {free_bytes / GIB:.1f} GiB free, and its engines need "
                f"{self._needed / GIB:.1f} to wake (the learner holds {learner_bytes / GIB:.1f}, and "
                "NCCL more); lower rollout.gpu_memory_utilization, or use learner.offload",
            )
