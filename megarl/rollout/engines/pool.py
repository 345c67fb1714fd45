"""The rollout engines of a run, as the main thread sees them: it blocks here, while they generate in the background."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from megarl.config import Config
from megarl.models.weights import Manifest
from megarl.rollout.engines.engine import check_node_count, has_gpus
from megarl.rollout.engines.messages import CallEngine, CallWorkers, Start, StartUpdate
from megarl.rollout.engines.nodes import Nodes
from megarl.rollout.engines.replica import RolloutError, State
from megarl.rollout.engines.supervisor import Receivers, Supervisor
from megarl.rollout.engines.usage import usage_metrics
from megarl.rollout.weight_sync.clock import Clock
from megarl.rollout.weight_sync.coordinator import PausedEngines, WeightSync
from megarl.rollout.weight_sync.sources import Alone, Tensors, WholeTensors
from megarl.runtime.phases import phase
from megarl.types import Metrics
from megarl.workers.background import Background


class RolloutPool:
    """vLLM engines, each a process of its own. They serve nothing until a weight sync has succeeded.

    The supervisor, its replicas and the router run on the event loop `background`. So does `generate`, which is
    `RequestRouter.generate`: await it in a coroutine that is given to `start` or `run`.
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
        """`ends`: tokens that end a response, besides those that the model's files name."""
        self.on_gpu = has_gpus()  # whether the engines have GPUs
        if config.rollout.placement == "ray":
            from megarl.rollout.engines.ray import RayNodes

            nodes = cluster = RayNodes(config, say)
            self.on_gpu = cluster.on_gpu
        if not nodes:
            check_node_count(config, 1)
        self.config, self.say, self._manifest = config, say, manifest
        self.other_nodes = nodes.others if nodes else []  # whose agents also start reward and environment workers
        self.version: int | None = None  # of the weights served; None: none yet, or the last ones were refused
        self.supervisor = Supervisor(config, log_dir, Start({}, tuple(ends), manifest), say, nodes, self.on_gpu)
        self.replicas, self.generate = self.supervisor.replicas, self.supervisor.router.generate
        self.admit = self.supervisor.router.admit
        self.background = Background("rollout")
        self.clock = Clock()  # times the parts of weight syncs
        self.own_sync = WeightSync(Alone(), manifest, self.clock)  # of `update_weights`
        self._updates = itertools.count()
        self._to_verify: Receivers = {}
        self._started = self.background.start(self.supervisor.start())

    def wait_ready(self) -> None:
        """Block until every engine is up. Raises RolloutError if one doesn't start."""
        with phase("start"):
            self._started.result()

    def update_weights(self, tensors: Tensors, version: int, only_stale: bool = False) -> None:
        """Replace the weights of all engines, or only of stale ones, by Hugging Face tensors that this process holds.
        Raises WeightTransferError. Responses in progress continue with the new weights, as far as the config allows."""
        self.verify()
        with self.updating(version, only_stale) as update:
            self.own_sync.run(WholeTensors(tensors, self._manifest), update)

    @contextmanager
    def updating(self, version: int, only_stale: bool = False) -> Iterator[PausedEngines]:
        """Pause the engines for the sync that the block runs. Then they serve `version`; if it raises, nothing."""
        self.wait_ready()
        self.supervisor.restarted = Future()
        receivers = self.supervisor.receivers(State.STALE) if only_stale else self.supervisor.receivers()
        number, every = next(self._updates), self.config.rollout.verify_every
        patience = self.config.schedule.partial_rollouts if self.config.rollout.weight_update == "drain" else 0
        only_adapters = self._manifest.is_frozen and not any(one.state is State.STALE for one in receivers)
        try:
            self._command(receivers, CallEngine("wake", {"for_weights": True}), "wake")
            self._command(receivers, StartUpdate(number, patience), "pause")
            yield PausedEngines(self.supervisor, self.background, receivers, only_adapters)
            is_due = bool(every) and number % every == 0
            stays = self._manifest.is_frozen and not only_adapters and not self.config.engines_sleep  # for good
            if is_due or (every and stays):
                self._command(receivers, CallWorkers("remember"), "verify")
            self._to_verify |= receivers if is_due else {}
            self._command(receivers, CallEngine("finish_update", {"update": number, "version": version}), "finish")
        except BaseException:
            self.version = None
            self.supervisor.mark_stale(receivers)
            raise
        self.version = version
        self.background.run(self.supervisor.serve(receivers))

    def verify(self) -> None:
        """If rollout.verify_every chose the last sync, raise DamagedWeights unless its weights are unchanged. Call this
        before they are replaced or discarded."""
        engines, self._to_verify = self._to_verify, {}
        if engines:
            self._command(engines, CallEngine("verify_weights"), "verify")

    def sleep(self, briefly: bool = False) -> None:
        """Free the engines' GPU memory and discard their weights; they serve again after a weight sync and `wake`.
        Until then requests are refused, or with `briefly` they wait."""
        self._to_verify = {}
        if not briefly:
            self.version = None
        self.background.run(self.supervisor.sleep(briefly))

    def wake(self) -> None:
        """Take the GPU memory again. A weight sync wakes the part that it needs by itself."""
        self.background.run(self.supervisor.wake())

    def profile(self, on: bool) -> None:
        """Have every engine start recording a trace, or write it."""
        self.background.run(self.supervisor.command(self.supervisor.receivers(), CallEngine("profile", {"on": on})))

    def start(self, coroutine: Any) -> Future[Any]:
        """Start a coroutine that generates, in the background. It waits while a failed sync is repeated. Raises
        RolloutError if the engines have no weights."""
        if self.version is None:
            coroutine.close()
            raise RolloutError("no complete weights: the engines serve nothing before a weight sync succeeds")
        return self.background.start(coroutine)

    def has_news(self, future: Future[Any], seconds: float | None = None) -> bool:
        """Wait up to `seconds`; return whether the future is done or an engine has been restarted."""
        return bool(wait([future, self.supervisor.restarted], seconds, "FIRST_COMPLETED").done)

    def is_done(self, future: Future[Any]) -> bool:
        """Wait for the future; return False if a restarted engine needs weights before it is done."""
        return self.has_news(future) and future.done()

    def run(self, coroutine: Any, weights: Callable[[], Tensors] | None = None) -> Any:
        """Return the coroutine's result. `weights` are for the replacement of an engine that dies; without them, its
        death is an error."""
        future = self.start(coroutine)
        while not self.is_done(future):
            if weights is None or self.version is None:
                raise RolloutError("; ".join(replica.last_error for replica in self.replicas if replica.last_error))
            self.update_weights(weights(), self.version, only_stale=True)
        return future.result()

    @property
    def needs_weights(self) -> bool:
        """Whether a restarted engine is to get weights now. Where engines take turns with the learner, a GPU has no
        room for a sync beside a KV cache: it waits for the next turn, unless no other engine serves."""
        serving = self.supervisor.receivers(State.HEALTHY, State.SUSPECT)
        return bool(self.supervisor.receivers(State.STALE)) and not (self.config.engines_sleep and serving)

    @property
    def restarts(self) -> int:
        return self.supervisor.restarts

    def busy_seconds(self) -> list[float]:
        """How long each engine has been generating so far."""
        return [replica.busy for replica in self.replicas]

    def take_metrics(self) -> Metrics:
        """Return engines/* of the time since the last call."""
        return usage_metrics([replica.take_usage() for replica in self.replicas])

    def close(self) -> None:
        self.background.close(last=self.supervisor.kill_all)
        self.own_sync.close()

    def __enter__(self) -> RolloutPool:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _command(self, receivers: Receivers, command: Any, part: str) -> None:
        with self.clock.during(part):
            self.background.run(self.supervisor.command(receivers, command))
