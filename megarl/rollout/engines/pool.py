"""The rollout engines of a run, which generate in the background while the caller computes, and their weights."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, wait
from pathlib import Path
from typing import Any

from megarl.config import Config
from megarl.models.buckets import bucketfuls
from megarl.models.weights import Manifest
from megarl.rollout.engines.background import Background
from megarl.rollout.engines.engine import weights_dtype
from megarl.rollout.engines.fleet import Fleet, Receivers, RolloutError
from megarl.rollout.engines.hosts import Nodes
from megarl.rollout.engines.member import State
from megarl.rollout.engines.messages import FinishUpdate, LoadBucket, Profile, StartUpdate, VerifyWeights, Wake
from megarl.rollout.weight_sync.clock import Clock
from megarl.rollout.weight_sync.transfer import Bucket, Message, Tensors
from megarl.runtime.phases import phase


class RolloutPool(Fleet):
    """A fleet that runs on a background thread. It serves nothing until `update_weights` has brought weights."""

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
        self.clock = Clock()  # times the parts of weight updates
        self._buckets = [Bucket(weights_dtype(config)) for _ in range(2)]
        self._loading: Future[None] | None = None  # loads the last round's buckets
        self._updates = itertools.count()
        self._started = self.background.start(self._start_all())

    def wait_ready(self) -> None:
        """Block until every engine is up. Raises RolloutError if one doesn't start."""
        with phase("start"):
            self._started.result()

    def update_weights(self, tensors: Tensors, version: int, only_stale: bool = False) -> None:
        """Replace the weights of all engines, or only of stale ones. Raises WeightTransferError if an engine refuses
        them. Responses in progress continue with the new weights, as far as the config allows."""
        self.load(self._rounds(tensors), version, only_stale)

    def load(self, rounds: Iterable[list[Message]], version: int, only_stale: bool = False) -> None:
        """Like `update_weights`, but from the packers' messages about each round's buckets. While one round is loaded,
        the next is packed into other buckets; the packer must call `settle` before the round after that."""
        self.wait_ready()
        self._stale_again = Future()
        receivers = self._receivers(State.STALE) if only_stale else self._receivers()
        number, index = next(self._updates), 0
        every = self.config.rollout.verify_every
        witnessed = any(member.lives != member.verified for member in receivers) or bool(every and number % every == 0)
        try:
            self._tell(receivers, Wake(for_weights=True), "wake")
            if witnesses := {member: engine for member, engine in receivers.items() if member.witnesses}:
                self._tell(witnesses, VerifyWeights(), "verify")
            for member in receivers:
                member.witnesses = False
            self._tell(receivers, StartUpdate(number, self._patience, witnessed), "pause")
            for messages in rounds:
                self._finish_loading()
                loads = [
                    LoadBucket(number, index + i, message, message.pop("copies", {}))
                    for i, message in enumerate(messages)
                ]
                index += len(loads)
                self._loading = self.background.start(self._load_all(receivers, loads))
            self._finish_loading()
            self._tell(receivers, FinishUpdate(number, index, version), "finish")
            if witnessed:
                self._tell(receivers, VerifyWeights(), "verify")
        except BaseException:
            self.version = None
            self.settle()
            self._loading = None
            raise
        self.version = version
        self.background.run(self._serve(receivers, witnessed))

    def settle(self) -> None:
        """Wait until the engines have read, or refused, the buckets that they were given last."""
        if self._loading:
            wait([self._loading])

    def sleep(self) -> None:
        """Free the engines' GPU memory until `wake`; nothing may be generated meanwhile."""
        self.background.run(self._sleep())

    def wake(self) -> None:
        """Take the GPU memory again. A weight update wakes the part that it needs by itself."""
        self.background.run(self._wake())

    def profile(self, on: bool) -> None:
        """Have every engine start recording a trace, or write it."""
        self.background.run(self._tell_all(self._receivers(), Profile(on)))

    def start(self, coroutine: Any) -> Future[Any]:
        """Start a coroutine that generates, in the background. It waits while refused weights are sent again. Raises
        RolloutError if no weights have arrived, or the last ones were refused."""
        if self.version is None:
            coroutine.close()
            raise RolloutError("no complete weights: the engines serve nothing before a weight update succeeds")
        return self.background.start(coroutine)

    def has_news(self, future: Future[Any], seconds: float | None = None) -> bool:
        """Wait up to `seconds`; return whether the future is done or a restarted engine needs weights."""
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
        self.background.close(last=self._kill_all)
        for bucket in self._buckets:
            bucket.close()

    def __enter__(self) -> RolloutPool:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def _patience(self) -> int | None:
        """Tokens that a response may gain under one version before an update interrupts it; None: any number."""
        return 0 if self.config.rollout.weight_update == "in_flight" else self.config.schedule.partial_rollouts

    def _rounds(self, tensors: Tensors) -> Iterator[list[Message]]:
        """Pack the tensors into this process's own buckets, one per round."""
        parts = bucketfuls(self.clock.each("gather", tensors), self.config.rollout.bucket_mib * 2**20)
        for part, bucket in zip(parts, itertools.cycle(self._buckets)):
            with self.clock.during("pack"):
                message = bucket.pack(part)
            self.settle()
            yield [message] if message else []

    async def _load_all(self, receivers: Receivers, loads: list[LoadBucket]) -> None:
        for load in loads:
            began = time.monotonic()
            worked = await self._tell_all(receivers, load)
            self.clock.seconds["load"] += worked
            self.clock.seconds["wire"] += time.monotonic() - began - worked

    def _finish_loading(self) -> None:
        """Wait until the current round is loaded; raises the error if loading failed."""
        loading, self._loading = self._loading, None
        if loading:
            loading.result()

    def _tell(self, receivers: Receivers, command: Any, part: str) -> None:
        """Send a command to engines and wait until each has carried it out. An engine that dies is removed from
        `receivers`; it needs weights when it is back. Raises RolloutError or WeightTransferError if an engine fails."""
        with self.clock.during(part):
            self.background.run(self._tell_all(receivers, command))
