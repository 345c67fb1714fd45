"""The rollout engines of a run, which generate in the background while the caller computes, and their weights."""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from megarl.config import Config
from megarl.models.weights import Manifest
from megarl.rollout.engines.fleet import Fleet, Receivers, RolloutError
from megarl.rollout.engines.hosts import Nodes
from megarl.rollout.engines.member import Member, State
from megarl.rollout.engines.messages import CallWorkers, FinishUpdate, Profile, StartUpdate, VerifyWeights, Wake
from megarl.rollout.weight_sync.clock import Clock
from megarl.rollout.weight_sync.coordinator import Results, WeightSync
from megarl.rollout.weight_sync.sources import Alone, Tensors, WholeTensors
from megarl.runtime.distributed.rendezvous import LOOPBACK, on_one_node
from megarl.runtime.phases import get_on, phase
from megarl.workers.background import Background


class RolloutPool(Fleet):
    """A fleet that runs on a background thread. It serves nothing until a weight sync has succeeded."""

    def __init__(
        self,
        config: Config,
        log_dir: Path,
        manifest: Manifest,
        say: Callable[[str], object] = print,
        nodes: Nodes | None = None,
        ends: Iterable[int] = (),
    ) -> None:
        super().__init__(config, log_dir, manifest, say, nodes, ends)
        self.background = Background("rollout")
        self.clock = Clock()  # times the parts of weight syncs
        self.own_sync = WeightSync(Alone(), manifest, self.clock)  # of `update_weights`
        self._updates = itertools.count()
        self._to_verify: Receivers = {}
        self._started = self.background.start(self._supervisor.start())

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
        self._stale_again = Future()
        receivers = self._receivers(State.STALE) if only_stale else self._receivers()
        number, every = next(self._updates), self.config.rollout.verify_every
        try:
            self._tell(receivers, Wake(for_weights=True), "wake")
            self._tell(receivers, StartUpdate(number, self._patience), "pause")
            yield PausedEngines(self, receivers)
            if every and number % every == 0:
                self._tell(receivers, CallWorkers("remember"), "verify")
                self._to_verify |= receivers
            self._tell(receivers, FinishUpdate(number, version), "finish")
        except BaseException:
            self.version = None
            self._outdate(receivers)
            raise
        self.version = version
        self.background.run(self._serve(receivers))

    def verify(self) -> None:
        """If rollout.verify_every chose the last sync, raise DamagedWeights unless its weights are unchanged. Call this
        before they are replaced or discarded."""
        engines, self._to_verify = self._to_verify, {}
        if engines:
            self._tell(engines, VerifyWeights(), "verify")

    def sleep(self, briefly: bool = False) -> None:
        """Free the engines' GPU memory and discard their weights; they serve again after a weight sync and `wake`.
        Until then requests are refused, or with `briefly` they wait."""
        self._to_verify = {}
        if not briefly:
            self.version = None
        self.background.run(self._sleep(briefly))

    def wake(self) -> None:
        """Take the GPU memory again. A weight sync wakes the part that it needs by itself."""
        self.background.run(self._wake())

    def profile(self, on: bool) -> None:
        """Have every engine start recording a trace, or write it."""
        self.background.run(self._tell_all(self._receivers(), Profile(on)))

    def start(self, coroutine: Any) -> Future[Any]:
        """Start a coroutine that generates, in the background. It waits while a failed sync is repeated. Raises
        RolloutError if the engines have no weights."""
        if self.version is None:
            coroutine.close()
            raise RolloutError("no complete weights: the engines serve nothing before a weight sync succeeds")
        return self.background.start(coroutine)

    @property
    def needs_weights(self) -> bool:
        """Whether a restarted engine is to get weights now. Where engines take turns with the learner, a GPU has no
        room for a sync beside a KV cache: it waits for the next turn, unless no other engine serves."""
        serving = self._receivers(State.HEALTHY, State.SUSPECT)
        return bool(self._receivers(State.STALE)) and not (self.config.engines_sleep and serving)

    def has_news(self, future: Future[Any], seconds: float | None = None) -> bool:
        """Wait up to `seconds`; return whether the future is done or an engine has been restarted."""
        return bool(wait([future, self._stale_again], seconds, "FIRST_COMPLETED").done)

    def is_done(self, future: Future[Any]) -> bool:
        """Wait for the future; return False if a restarted engine needs weights before it is done."""
        self.has_news(future)
        return future.done()

    def run(self, coroutine: Any, weights: Callable[[], Tensors] | None = None) -> Any:
        """Return the coroutine's result. `weights` are for the replacement of an engine that dies; without them, its
        death is an error."""
        future = self.start(coroutine)
        while not self.is_done(future):
            if weights is None or self.version is None:
                raise RolloutError("; ".join(member.last_words for member in self.members if member.last_words))
            self.update_weights(weights(), self.version, only_stale=True)
        return future.result()

    def busy_seconds(self) -> list[float]:
        """How long each engine has been generating so far."""
        return [member.busy for member in self.members]

    def close(self) -> None:
        self.background.close(last=self._supervisor.kill_all)
        self.own_sync.close()

    def __enter__(self) -> RolloutPool:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def _patience(self) -> int | None:
        """Tokens that a response may gain under one version before an update interrupts it; None: any number."""
        return 0 if self.config.rollout.weight_update == "in_flight" else self.config.schedule.partial_rollouts

    def _tell(self, receivers: Receivers, command: Any, part: str) -> None:
        """Send a command to engines and wait until each has carried it out. An engine that dies is removed from
        `receivers`; it needs weights when it is back. Raises RolloutError or WeightTransferError if an engine fails."""
        with self.clock.during(part):
            self.background.run(self._tell_all(receivers, command))


class PausedEngines:
    """The engines of a weight sync, as `coordinator.Update` describes them."""

    def __init__(self, pool: RolloutPool, receivers: Receivers) -> None:
        self._pool, self._receivers, self.config, self.say = pool, receivers, pool.config.rollout, pool.say
        self._lives = {member: member.lives for member in receivers}

    @property
    def host(self) -> str:
        if self.config.placement == "ray" and self._pool._nodes:
            return self._pool._nodes.invitation.addresses[-1]  # by which the cluster knows this node
        return LOOPBACK if on_one_node() else os.environ["MASTER_ADDR"]

    @property
    def processes(self) -> list[tuple[int, int]]:
        return [(member.index, self._lives[member]) for member in self._receivers]

    def call(self, method: str, arguments: Results | None = None) -> Future[Results]:
        return self._pool.background.start(self._call(method, arguments))

    def progress(self) -> None:
        get_on()
        for member in self._lives:
            if member.reply:
                member.heard = time.monotonic()

    async def _call(self, method: str, arguments: Results | None) -> Results:
        def command(member: Member) -> CallWorkers:
            return CallWorkers(method, arguments[member.index] if arguments else None)

        replies = await self._pool._tell_all(self._receivers, command)
        return {member.index: done.results for member, done in replies.items()}
