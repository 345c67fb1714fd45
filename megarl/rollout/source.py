"""The rollout as all ranks see it: they wait together for the samples that rank 0's controller requests."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence, Set
from typing import TYPE_CHECKING, Any, TypeVar

from megarl.config import Config
from megarl.data.prompts import Splits
from megarl.models.weights import Manifest
from megarl.monitoring.logger import RunLog
from megarl.rollout.controller import RolloutController, SamplingTask
from megarl.rollout.placement import ColocatedPlacement, DisaggregatedPlacement
from megarl.rollout.sampler import Sampler
from megarl.types import Rollout, SampleGroup, Untrustworthy, UserError
from megarl.workers.connection import Invitation
from megarl.workers.node_agent import NodeAgent

if TYPE_CHECKING:
    from megarl.learner.learner import Learner
    from megarl.learner.mesh import Mesh

T = TypeVar("T")


class RolloutSource:
    """Every method is collective. Only rank 0 gets samples; the others get None."""

    def __init__(
        self,
        config: Config,
        ranks: Mesh,
        problems: Splits,
        tokenizer: Any,
        manifest: Manifest,
        log: RunLog,
        sampler: type[Sampler] = Sampler,
    ) -> None:
        self.config, self.ranks, self.log = config, ranks, log
        # Collective; if it returns True, a wait for samples ends with None, and nothing more can be sampled.
        self.give_up: Callable[[], bool] = lambda: False
        self.on_outage: Callable[[str], None] = lambda outage: None  # may make `give_up` true; else rank 0 raises
        self._closed = False
        leaders = first_ranks(ranks)[: config.rollout.engine_nodes] if config.rollout.placement != "ray" else []
        self.controller: RolloutController | None = None
        if ranks.rank == 0:
            self.controller = RolloutController(config, problems, tokenizer, manifest, log, len(leaders), sampler)
        placement = ColocatedPlacement if config.engines_sleep else DisaggregatedPlacement
        self.placement = placement(config, ranks, manifest, log, self._on_rank_0(lambda c: c.pool))
        nodes = self._on_rank_0(lambda c: c.nodes)
        invitation: Invitation | None = ranks.broadcast(nodes.invitation if nodes else None)
        self._agent: NodeAgent | None = None
        if invitation and ranks.rank in leaders[1:]:
            self._agent = start_agent(config, invitation, leaders.index(ranks.rank), len(leaders))

    @property
    def retired(self) -> dict[str, int]:
        return self._on_rank_0(lambda c: c.retired) or {}

    @retired.setter
    def retired(self, prompts: dict[str, int]) -> None:
        self._on_rank_0(lambda c: setattr(c, "retired", prompts))

    def after_update(self, learner: Learner, version: int) -> None:
        """The learner has new weights, by which all later samples are to be."""
        self.placement.after_update(learner, version)
        self.go_on(version)

    def rollout(self, learner: Learner, step: int) -> Rollout | None:
        """Return the scored samples of a training step."""
        with self.placement.turn(learner, step):
            rollout: Rollout | None = self._wait("rollout", lambda c: c.request_rollout(step), learner)
        if rollout:
            self._on_rank_0(lambda c: c.accept(rollout, step))
        return rollout

    def evaluation(self, learner: Learner, version: int) -> list[SampleGroup] | None:
        """Return scored samples of the held-out prompts, always by the same random numbers, so that they pair up."""
        with self.placement.turn(learner, version):
            return self._wait("evaluate", RolloutController.request_evaluation, learner)

    def larger_probe(self, learner: Learner, version: int, engines: Sequence[int]) -> list[SampleGroup] | None:
        """Return many responses of these engines, not graded."""
        with self.placement.turn(learner, version):
            return self._wait("rollout", lambda c: c.request_larger_probe(engines, version), learner)

    def discard(self, engines: Set[int], step: int) -> None:
        """Drop what these engines have sampled for this step and later ones. Call `go_on` before the next rollout."""
        self._on_rank_0(lambda c: c.discard(engines, step))

    def restart(self, engine: int, reason: str) -> None:
        self._on_rank_0(lambda c: c.pool.background.run(c.pool.supervisor.restart(engine, reason)))

    def go_on(self, version: int) -> None:
        """Request what may be sampled ahead."""
        self._on_rank_0(lambda c: c.prefetch(version))

    def profile(self, on: bool) -> None:
        if not self._closed:  # as after a stop during a rollout
            self._on_rank_0(lambda c: c.pool.profile(on))

    def _wait(self, phase: str, request: Callable[[RolloutController], SamplingTask], learner: Learner) -> Any:
        """Return the result of a request; None if the wait is given up. Restarted engines get their weights."""
        task: Any = self._on_rank_0(request)
        with self.log.phase(phase, task and task.total) as advance:
            while not self.placement.stop_engines:
                needs_weights, done = self.ranks.broadcast(self._on_rank_0(lambda c: c.poll(task, advance)))
                if done and (outage := self.ranks.broadcast(task and task.outage)):
                    self.on_outage(outage)
                if self.give_up():
                    self.placement.stop_engines = lambda: self._close(wait=True)
                elif done:
                    return task and task.future.result()
                elif needs_weights:
                    self.placement.sync_restarted(self.placement.weights_of(learner))
        return None

    def _on_rank_0(self, work: Callable[[RolloutController], T]) -> T | None:
        return work(self.controller) if self.controller else None

    def _close(self, wait: bool) -> None:
        """End this rank's engines; with `wait`, an agent does so only when rank 0 no longer needs them."""
        if not self._closed:
            self._closed = True
            self._on_rank_0(lambda c: c.sampler.close())
            if self._agent:
                self._agent.close(wait)

    def __enter__(self) -> RolloutSource:
        return self

    def __exit__(self, error: object, *_: object) -> None:
        untrustworthy = isinstance(error, type) and issubclass(error, Untrustworthy) and error.is_final
        if untrustworthy:  # first: the launcher ends this process soon after another rank has ended
            self._on_rank_0(lambda c: c.sampler.kept.forget_all())
        self._close(wait=error is None)
        if untrustworthy:  # also what has arrived meanwhile
            self._on_rank_0(lambda c: c.sampler.kept.forget_all())
        self.placement.weight_sync.close()


def first_ranks(ranks: Mesh) -> list[int]:
    """Return the first rank of each node, according to the launcher's LOCAL_RANK; without it, only rank 0."""
    local_ranks = ranks.gather(int(os.environ.get("LOCAL_RANK") or ranks.rank))
    return [rank for rank, local in enumerate(local_ranks) if 0 in (rank, local)]


def start_agent(config: Config, invitation: Invitation, node: int, nodes: int) -> NodeAgent:
    """Start this node's agent. Raises UserError if rank 0 can't be reached."""
    try:
        return NodeAgent(invitation, node)
    except OSError as error:
        raise UserError(
            f"node {node} of {nodes}: {error}; let the nodes connect to each other on any port, or keep to one engine"
        ) from None
