"""Turns prompts into scored sample groups, on rank 0."""

from __future__ import annotations

import asyncio
import os
import statistics
from collections.abc import Callable, Coroutine
from concurrent.futures import wait
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, Protocol

import torch

from megarl.config import Config
from megarl.data.prompts import PromptSet, Splits, checked_prompts
from megarl.models.weights import Manifest
from megarl.monitoring.logger import RunLog
from megarl.resharding.boxes import Source
from megarl.rollout.engines.hosts import Nodes
from megarl.rollout.engines.wake_check import WakeCheck
from megarl.rollout.probe import sample_probe
from megarl.rollout.rounds import pass_rate, sample_step
from megarl.rollout.sampler import Sampler
from megarl.rollout.weight_sync import coordinator
from megarl.rollout.weight_sync.clock import Clock
from megarl.rollout.weight_sync.transfer import DamagedWeights, WeightTransferError
from megarl.run.data_order import in_order
from megarl.types import Rollout, SampleGroup, Untrustworthy, UserError
from megarl.workers.connection import Invitation
from megarl.workers.node_agent import NodeAgent

Weights = Callable[[], AbstractContextManager[Source]]  # provides this rank's shards; collective
RESENT = 1  # how often a failed weight sync is repeated
POLL_SECONDS = 0.5  # between two checks whether to give up a wait for samples


class Ranks(coordinator.Ranks, Protocol):
    """The part of the learner's mesh that is needed here."""

    device: torch.device

    def barrier(self) -> None: ...


class StalenessError(Untrustworthy):
    """A sample is older than schedule.max_staleness allows."""


class RolloutSource:
    """Samples responses and has them verified on rank 0, which alone gets the groups. Every method is collective.

    The samples of a step are requested up to schedule.max_staleness steps before they are learned from. Steps are
    learned from in their order, whichever is finished first. With max_staleness=0, a step's samples are requested only
    when the engines have the weights that are to sample them.
    """

    def __init__(
        self, config: Config, ranks: Ranks, problems: Splits, tokenizer: Any, manifest: Manifest, log: RunLog
    ) -> None:
        self.config, self.ranks, self.log = config, ranks, log
        self.sampler: Sampler | None = None
        self.retired: dict[str, int] = {}  # id of a prompt that recipe.retire_at has retired -> at which step
        # Collective; if it returns True, a wait for samples ends with None, and nothing more can be sampled.
        self.give_up: Callable[[], bool] = lambda: False
        self._given_up = self._closed = False
        self._version: int | None = None  # of the weights served
        self._steps: dict[int, _Asked] = {}  # requested and not learned from yet
        self._probe: _Asked | None = None
        self._busy = 0.0  # mean seconds of generation per engine, when the last step's samples were complete
        self._wake_check = WakeCheck(ranks.rank, ranks.device)
        hosts = first_ranks(ranks)[: config.rollout.engine_nodes] if config.rollout.placement != "ray" else []
        nodes = None
        if ranks.rank == 0:
            self.train_prompts, self.eval_prompts = _load_prompts(config, problems, tokenizer, log)
            nodes = Nodes(config, len(hosts), log.say) if len(hosts) > 1 else None
            self.sampler = Sampler(config, tokenizer, manifest, log, nodes)
            self.sampler.epochs_per_step = config.schedule.prompts_per_step / len(self.train_prompts.prompts)
            self.sampler.first_step = self.train_prompts.first_step
        self._clock = self.sampler.pool.clock if self.sampler else Clock()
        self.sync = coordinator.WeightSync(ranks, manifest, self._clock)
        invitation: Invitation | None = ranks.broadcast(nodes and nodes.invitation)
        self._host: NodeAgent | None = None
        if invitation and ranks.rank in hosts[1:]:
            self._host = start_host(config, invitation, hosts.index(ranks.rank), len(hosts))

    def claim_memory(self) -> None:
        """On a GPU, wait until the engines have measured its memory and taken their share, before the learner's."""
        if self.ranks.device.type == "cuda":
            if self.sampler:
                self.sampler.pool.wait_ready()
            self.ranks.barrier()
            self._wake_check.before_sleep()
            self.ranks.barrier()
            self._sleep()
            self.ranks.barrier()

    def wait_ready(self) -> None:
        """Wait until the engines have started."""
        if self.sampler:
            self.sampler.pool.wait_ready()
        self.ranks.barrier()

    def update_weights(self, weights: Weights, version: int) -> None:
        """Send the learner's weights to the engines; what they sample carries `version` from now on.

        Engines that take turns with the learner lose their weights when they sleep. They need this before every
        `next_rollout` and `evaluate`, once the learner has offloaded all but its weights.
        """
        self._version = version
        if self.config.engines_sleep:
            self._wake_check.before_wake(self.config.learner.offload == "all")
            self.ranks.barrier()
        self._sync(weights, only_stale=False)
        if self.sampler and self.config.schedule.max_staleness:
            sampler, prompts = self.sampler, self.train_prompts
            self._probe = _Asked(sampler, lambda _: sample_probe(sampler, prompts))
            self._ask_ahead(sampler, version)

    def profile(self, on: bool) -> None:
        if self.sampler:
            self.sampler.pool.profile(on)

    def _sync(self, weights: Weights, only_stale: bool) -> None:
        assert self._version is not None
        self._verify()
        pool = self.sampler and self.sampler.pool
        with weights() as source:
            for attempt in range(RESENT + 1):
                try:
                    with pool.updating(self._version, only_stale) if pool else nullcontext() as update:
                        self.sync.run(source, update)
                    break
                except WeightTransferError as error:
                    if attempt == RESENT:
                        raise
                    self.log.say(f"{error}; repeating the weight sync")
        self._log_times()

    def _verify(self) -> None:
        """Check the weights that the engines have served, if that is due. Raises DamagedWeights."""
        damage = None
        if self.sampler:
            try:
                self.sampler.pool.verify()
            except DamagedWeights as error:
                damage = error
        if damage := self.ranks.broadcast(damage):
            if self.config.rollout.damaged_weights == "end":
                raise damage
            self.log.say(f"{damage}; continuing with freshly synced weights")

    def _log_times(self) -> None:
        for part, seconds in self._clock.take().items():
            self.log.add_time(f"weights_{part}", seconds)

    def _restore(self, weights: Weights) -> None:
        """Give restarted engines the weights that are being served. Engines that take turns with the learner sleep
        first, so that this takes no more memory than any other sync."""
        if self.config.engines_sleep:
            if self.sampler:
                self.sampler.pool.sleep(briefly=True)
            self.ranks.barrier()
        self._sync(weights, only_stale=True)
        self._wake()

    def next_rollout(self, step: int, weights: Weights) -> Rollout | None:
        """Return the scored samples of a training step. `weights` are for engines that are restarted meanwhile."""
        schedule = self.config.schedule
        self._wake()
        if self.sampler:
            self._ask_ahead(self.sampler, step)
        with self.log.phase("rollout", total=schedule.prompts_per_step * schedule.samples_per_prompt) as advance:
            rollout: Rollout | None = self._result(self._steps.pop(step, None), weights, advance)
            probe: list[SampleGroup] | None = self._result(self._probe, weights) if schedule.max_staleness else None
        self._sleep()
        if self._given_up:
            return None
        if self.sampler and rollout:
            rollout.probe = probe or []
            check_staleness(rollout, step, schedule.max_staleness)
            if limit := self.config.recipe.retire_at:
                groups = [*rollout.groups, *rollout.replaced]
                done = [group.prompt.id for group in groups if pass_rate(group) >= limit]
                self.retired = dict.fromkeys(done, step) | self.retired
            busy = statistics.mean(self.sampler.pool.busy_seconds())
            rollout.seconds["engines"], self._busy = busy - self._busy, busy
            rollout.restarts = self.sampler.pool.restarts
            rollout.engines = self.sampler.pool.take_metrics()
            self.sampler.kept.complete(step, [(sample.status, sample.score) for sample in rollout.samples])
        return rollout

    def evaluate(self, weights: Weights) -> list[SampleGroup] | None:
        """Return scored samples of the held-out prompts.

        The random numbers are the same every time, so that evaluations pair up. The samples start before those of
        training steps that were requested already, which are generated alongside.
        """
        asked, total = None, 0
        self._wake()
        if self.sampler:
            sampler, prompts = self.sampler, self.eval_prompts.prompts
            asked = _Asked(sampler, lambda arrive: sampler.evaluate(prompts, lambda _: arrive()))
            total = len(prompts) * self.config.eval.samples_per_prompt
        with self.log.phase("evaluate", total=total) as advance:
            groups: list[SampleGroup] | None = self._result(asked, weights, advance)
        self._sleep()
        return groups

    def _wake(self) -> None:
        """Wake the engines before they generate, once every rank has lent its GPU."""
        if self.config.engines_sleep:
            self.ranks.barrier()
            if self.sampler:
                self.sampler.pool.wake()

    def _sleep(self) -> None:
        """Put the engines to sleep after they have generated, before a rank takes its GPU again."""
        if self.config.engines_sleep:
            if self._given_up:  # engines can't sleep in the middle of a response
                self._close(wait=True)
            else:
                self._verify()
                self._log_times()
                if self.sampler:
                    self.sampler.pool.sleep()
            self.ranks.barrier()
            self._wake_check.after_sleep()

    def _ask_ahead(self, sampler: Sampler, version: int) -> None:
        """Request the samples of all steps that may use these weights and aren't requested yet. The probe goes first
        and has the engines to itself, because the learner waits for it."""
        probe = self._probe

        async def sample(step: int, arrive: Callable[[], None]) -> Rollout:
            if probe:
                await asyncio.wrap_future(probe.future)
            known = step - self.config.schedule.max_staleness  # results of earlier steps are there whenever this starts
            retired = {prompt for prompt, when in self.retired.items() if when < known}
            return await sample_step(self.config, self.train_prompts, step, sampler.sample, arrive, retired)

        for step in range(version, min(version + self.config.schedule.max_staleness + 1, self.config.run.steps)):
            if step not in self._steps:
                self._steps[step] = _Asked(sampler, partial(sample, step))

    def _result(self, asked: _Asked | None, weights: Weights, advance: Callable[[int], object] | None = None) -> Any:
        """Return the result of what rank 0 has requested; None on other ranks, and if the wait is given up."""
        while not self._given_up:
            needs_weights, done = self.ranks.broadcast(asked and asked.poll(advance))
            if self.give_up():
                self._given_up = True
            elif done:
                return asked and asked.future.result()
            elif needs_weights:
                self._restore(weights)
        return None

    def _close(self, wait: bool) -> None:
        """End this rank's engines; with `wait`, a host does so only when rank 0 no longer needs them."""
        if not self._closed:
            self._closed = True
            if self.sampler:
                self.sampler.close()
            if self._host:
                self._host.close(wait)

    def __enter__(self) -> RolloutSource:
        return self

    def __exit__(self, error: object, *_: object) -> None:
        untrustworthy = isinstance(error, type) and issubclass(error, Untrustworthy)
        if self.sampler and untrustworthy:  # first: the launcher ends this process soon after another rank has ended
            self.sampler.kept.forget_all()
        self._close(wait=error is None)
        if self.sampler and untrustworthy:  # also what has arrived meanwhile
            self.sampler.kept.forget_all()
        self.sync.close()


class _Asked:
    """Sampling in progress, and how many responses have arrived."""

    def __init__(self, sampler: Sampler, sample: Callable[[Callable[[], None]], Coroutine[Any, Any, Any]]) -> None:
        self._pool, self._arrived = sampler.pool, 0
        self._advance: Callable[[int], object] | None = None
        self.future = sampler.pool.start(sample(self._arrive))

    def poll(self, advance: Callable[[int], object] | None) -> tuple[bool, bool]:
        """Wait briefly; return whether a restarted engine needs weights, and whether the result is there."""
        self._advance = advance
        if advance:
            advance(self._arrived)
        wait([self.future], POLL_SECONDS)
        return self._pool.needs_weights, self.future.done()

    def _arrive(self) -> None:
        self._arrived += 1
        if self._advance:
            self._advance(self._arrived)


def check_staleness(rollout: Rollout, step: int, most: int) -> None:
    """Raises StalenessError if a token's weights are more than `most` versions older than the step's, or newer."""
    for sample in rollout.samples:
        oldest, newest = int(sample.weight_versions.min()), int(sample.weight_versions.max())
        if not step - most <= oldest <= newest <= step:
            raise StalenessError(
                f"step {step} got a sample of weight versions {oldest} to {newest}; schedule.max_staleness={most} lets "
                f"it have {step - most} to {step}"
            )


def first_ranks(ranks: Ranks) -> list[int]:
    """Return the first rank of each node, according to the launcher's LOCAL_RANK; without it, only rank 0."""
    local_ranks = ranks.gather(int(os.environ.get("LOCAL_RANK") or ranks.rank))
    return [rank for rank, local in enumerate(local_ranks) if 0 in (rank, local)]


def start_host(config: Config, invitation: Invitation, node: int, nodes: int) -> NodeAgent:
    """Start the host of this node's engines. Raises UserError if rank 0 can't be reached."""
    try:
        return NodeAgent(invitation, node)
    except OSError as error:
        raise UserError(
            f"node {node} of {nodes}: {error}; let the nodes connect to each other on any port, or keep to one engine"
        ) from None


def _load_prompts(config: Config, problems: Splits, tokenizer: Any, log: RunLog) -> tuple[PromptSet, PromptSet]:
    """Return the training and evaluation prompts (none without data.eval), checked against the schedule."""
    train, held_out = (
        checked_prompts(config, split, tokenizer, problems[split]) if split in problems else PromptSet([], 0)
        for split in ("train", "eval")
    )
    for name, prompts in (("train", train), ("eval", held_out)):
        if prompts.dropped:
            limit = config.data.max_prompt_tokens
            log.say(f"data.{name}: dropped {prompts.dropped} prompts of over {limit} tokens{prompts.dropped_by_source}")
    return in_order(config, train, problems["train"], tokenizer), held_out
