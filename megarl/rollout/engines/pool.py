"""The main thread's blocking interface to the rollout engines, which generate in the background."""

import itertools
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

from megarl.config import Config
from megarl.models.family import architecture, read_hf_config
from megarl.models.weights import Manifest
from megarl.planner.drafts import break_even_length
from megarl.rollout.engines.engine import check_node_count, has_gpus
from megarl.rollout.engines.messages import CallEngine, CallWorkers, Start, StartUpdate
from megarl.rollout.engines.nodes import Nodes
from megarl.rollout.engines.replica import RolloutError, State
from megarl.rollout.engines.supervisor import Receivers, Supervisor
from megarl.rollout.engines.usage import usage_metrics
from megarl.rollout.weight_sync.clock import Clock
from megarl.rollout.weight_sync.coordinator import PausedEngines, WeightSync
from megarl.rollout.weight_sync.sources import SingleRank, Tensors, WholeTensors
from megarl.runtime.phases import phase
from megarl.types import Metrics
from megarl.workers.background import Background


class RolloutPool:
    """A run's vLLM engines, each in its own process. They serve no requests until a weight sync has succeeded.

    The supervisor, its replicas and the router run on the event loop `background`. The attributes `generate` and
    `admit` are the router's methods and must run on that loop too: use them in a coroutine passed to `start` or `run`.
    """

    def __init__(
        self,
        config: Config,
        log_dir: Path,
        manifest: Manifest,
        say: Callable[[str], object] = print,
        nodes: Nodes | None = None,
        ends: Iterable[int] = (),
    ) -> None:
        """Start the engines in the background, without waiting for them; `wait_ready` waits.

        `ends` are the ids of tokens that end a response, in addition to those that the model's files name.
        """
        self.on_gpu = has_gpus()  # whether the engines have GPUs
        if config.rollout.placement == "ray":
            from megarl.rollout.engines.ray import RayNodes

            nodes = ray_nodes = RayNodes(config, say)
            self.on_gpu = ray_nodes.on_gpu
        if not nodes:
            check_node_count(config, 1)
        self.config = config
        self.say = say
        self._manifest = manifest
        self.other_nodes = nodes.others if nodes else []  # their agents also start reward and environment workers
        # The version of the weights being served. None before the first sync, after a failed one, or after a sleep
        # during which requests are refused.
        self.version: int | None = None
        self.supervisor = Supervisor(config, log_dir, Start({}, tuple(ends), manifest), say, nodes, self.on_gpu)
        self.replicas = self.supervisor.replicas
        self.generate = self.supervisor.router.generate
        self.admit = self.supervisor.router.admit
        self.background = Background("rollout")
        self.clock = Clock()  # times the parts of weight syncs
        self.local_sync = WeightSync(SingleRank(), manifest, self.clock)  # the single-process sync of `update_weights`
        self._update_numbers = itertools.count()
        self._to_verify: Receivers = {}  # the engines whose weights the next `verify` checks
        self._started = self.background.start(self.supervisor.start())

    def wait_ready(self, seconds: float | None = None) -> None:
        """Block until every engine has started. Raises RolloutError if one fails, and TimeoutError after `seconds`."""
        with phase("start"):
            self._started.result(seconds)

    def update_weights(self, tensors: Tensors, version: int, only_stale: bool = False) -> None:
        """Replace the weights of all engines, or only of stale ones, with Hugging Face tensors that this process holds.

        The old weights are verified first, if that is due. Responses in progress continue with the new weights, as far
        as the config allows. Raises WeightTransferError.
        """
        self.verify()
        with self.updating(version, only_stale) as paused_engines:
            self.local_sync.run(WholeTensors(tensors, self._manifest), paused_engines)

    @contextmanager
    def updating(self, version: int, only_stale: bool = False) -> Iterator[PausedEngines]:
        """Wake the engines' weight memory and pause generation, so that the block can run a weight sync.

        With `only_stale`, only the engines that lack valid weights take part. After the block, the engines serve
        `version`. If the block raises, they are marked stale and serve nothing until another sync succeeds.
        """
        self.wait_ready()
        self.supervisor.restarted = Future()
        receivers = self.supervisor.receivers(State.STALE) if only_stale else self.supervisor.receivers()
        update_number = next(self._update_numbers)
        verify_every = self.config.rollout.verify_every
        patience = self.config.schedule.partial_rollouts if self.config.rollout.weight_update == "drain" else 0
        only_adapters = self._manifest.is_frozen and not any(replica.state is State.STALE for replica in receivers)
        try:
            self._timed_command(receivers, CallEngine("wake", {"for_weights": True}), "wake")
            self._timed_command(receivers, StartUpdate(update_number, patience), "pause")
            yield PausedEngines(self.supervisor, self.background, receivers, only_adapters)
            should_verify = bool(verify_every) and update_number % verify_every == 0
            # Unless engines sleep, no later sync rewrites frozen base weights, so their checksums must be taken now.
            wrote_lasting_weights = self._manifest.is_frozen and not only_adapters and not self.config.engines_sleep
            if should_verify or (verify_every and wrote_lasting_weights):
                self._timed_command(receivers, CallWorkers("remember"), "verify")
            if should_verify:
                self._to_verify |= receivers
            finish_update = CallEngine("finish_update", {"update": update_number, "version": version})
            self._timed_command(receivers, finish_update, "finish")
        except BaseException:
            self.version = None
            self.supervisor.mark_stale(receivers)
            raise
        self.version = version
        self.background.run(self.supervisor.serve(receivers))

    def verify(self) -> None:
        """Raise DamagedWeights if the engines' weights have changed since the last sync.

        The check runs once, and only after the syncs that rollout.verify_every selects. Call this before the weights
        are replaced or discarded.
        """
        engines, self._to_verify = self._to_verify, {}
        if engines:
            self._timed_command(engines, CallEngine("verify_weights"), "verify")

    def sleep(self, briefly: bool = False) -> None:
        """Free the engines' GPU memory and discard their weights.

        The engines serve again after a weight sync and `wake`. Until then, new requests are refused; with `briefly`,
        they wait instead.
        """
        self._to_verify = {}
        if not briefly:
            self.version = None
        self.background.run(self.supervisor.sleep(briefly))

    def wake(self) -> None:
        """Have sleeping engines reallocate their GPU memory. A weight sync wakes the weight memory by itself."""
        self.background.run(self.supervisor.wake())

    def profile(self, on: bool) -> None:
        """Have every engine start recording a profiler trace if `on`, or else stop and write the trace."""
        self.background.run(self.supervisor.command(self.supervisor.receivers(), CallEngine("profile", {"on": on})))

    def start(self, coroutine: Any) -> Future[Any]:
        """Start a coroutine that generates responses on the background event loop, and return its future.

        Raises RolloutError if the engines have no weights. Once started, the coroutine waits while a failed sync is
        repeated.
        """
        if self.version is None:
            coroutine.close()
            raise RolloutError("no complete weights: the engines serve nothing before a weight sync succeeds")
        return self.background.start(coroutine)

    def has_result_or_restart(self, future: Future[Any], seconds: float | None = None) -> bool:
        """Wait until the future is done or an engine has restarted since the last weight sync began.

        Return whether either happened within `seconds`. With None, there is no time limit.
        """
        return bool(wait([future, self.supervisor.restarted], seconds, "FIRST_COMPLETED").done)

    def is_done(self, future: Future[Any]) -> bool:
        """Block until the future is done and return True, or return False once a restarted engine needs weights."""
        return self.has_result_or_restart(future) and future.done()

    def run(self, coroutine: Any, weights: Callable[[], Tensors] | None = None) -> Any:
        """Run a coroutine that generates responses on the background event loop, and block until it returns a result.

        If an engine dies and restarts meanwhile, it is sent the tensors that `weights` returns. Without `weights`, such
        a restart raises RolloutError.
        """
        future = self.start(coroutine)
        while not self.is_done(future):
            if weights is None or self.version is None:
                raise RolloutError("; ".join(replica.last_error for replica in self.replicas if replica.last_error))
            self.update_weights(weights(), self.version, only_stale=True)
        return future.result()

    @property
    def needs_weights(self) -> bool:
        """Whether a stale engine, such as a restarted one, should get weights now.

        Where engines take turns with the learner, a GPU has no room for a sync beside a KV cache. The stale engine then
        waits for the next turn, unless no other engine is serving.
        """
        serving = self.supervisor.receivers(State.HEALTHY, State.SUSPECT)
        return bool(self.supervisor.receivers(State.STALE)) and not (self.config.engines_sleep and serving)

    @property
    def restarts(self) -> int:
        """The number of successful engine restarts so far."""
        return self.supervisor.restarts

    def busy_seconds(self) -> list[float]:
        """Return the seconds that each engine has spent generating so far."""
        return [replica.busy for replica in self.replicas]

    def take_metrics(self) -> Metrics:
        """Return the engines/* metrics for the time since the last call, and reset the engines' usage counters."""
        metrics = usage_metrics([replica.take_usage() for replica in self.replicas])
        if "engines/acceptance_length" in metrics and self._break_even:
            metrics["engines/break_even_length"] = self._break_even
        return metrics

    @cached_property
    def _break_even(self) -> float | None:
        return break_even_length(self.config, architecture(read_hf_config(self.config.model.path)))

    def close(self) -> None:
        """Cancel unfinished coroutines, kill all engines, stop the event loop and close the pool's weight sync."""
        self.background.close(last=self.supervisor.kill_all)
        self.local_sync.close()

    def __enter__(self) -> RolloutPool:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _timed_command(self, receivers: Receivers, command: Any, part: str) -> None:
        """Run a command on these engines and block until all reply. The time counts for this `part` of the sync."""
        with self.clock.during(part):
            self.background.run(self.supervisor.command(receivers, command))
