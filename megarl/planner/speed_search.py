"""Search the speed settings for the fastest step of each effect on training, by the planner's arithmetic."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import combinations
from operator import attrgetter

from megarl.config import Config
from megarl.models.architecture import Architecture
from megarl.planner.gpus import Gpu
from megarl.planner.nodes import gpus_of
from megarl.planner.search import (
    Layout,
    check_sizes,
    planned_budget,
    rank_counts,
    refusal_of,
    with_engines,
    with_planned_sizes,
)
from megarl.planner.speed_settings import (
    SPEED_SETTINGS,
    WORTHWHILE,
    Effect,
    Overrides,
    Run,
    SpeedSetting,
    check_engines,
    overrides_of,
    with_overrides,
)
from megarl.planner.step_time import Lengths, compute_seconds
from megarl.types import UserError


@dataclass(frozen=True)
class Proposal:
    settings: tuple[SpeedSetting, ...]
    layout: Layout
    overrides: Overrides  # all that differs from the config, the layout included
    speed_up: float


class SpeedSearch:
    """Keeps one layout of the learner, and chooses the engines' size and memory again for each set of settings.

    Gains are over the config as it is `given`, if that fits these GPUs, and else over the `first` layout.
    """

    def __init__(
        self, config: Config, first: Layout, arch: Architecture, gpus: int, gpu: Gpu, lengths: Lengths | None = None
    ) -> None:
        self._config, self._arch, self._gpus, self._gpu, self._lengths = config, arch, gpus, gpu, lengths
        self._sync = first.seconds.get("weights", 0.0)  # slow to plan, and about the same in all layouts
        ranks, rollout = config.learner.world_size or gpus, config.rollout
        # Colocated engines count as filling the GPUs, as they do by default.
        engines = ranks // rollout.tensor_parallel_size if rollout.placement == "colocated" else rollout.engines
        self.given = self._as_it_is(config.with_settings(learner={"world_size": ranks}, rollout={"engines": engines}))
        self._base = self._start = self.given or first
        with_best_engines = self.proposal(())
        if not with_best_engines or self._seconds(with_best_engines.layout) > WORTHWHILE * self._seconds(first):
            self._start = first
        run = Run(self._start.unsized, arch, gpu.capability)
        self.settings = [setting for setting in SPEED_SETTINGS if setting.suits(run)]

    def proposals(self) -> dict[Effect, Proposal]:
        """Return the fastest proposal that keeps the distribution, and those of the other effects that gain more."""
        best = self._improved(self.proposal(()) or self._proposal((), self._start))
        proposals = {Effect.NONE: best}
        corrected = [self._improved(proposal) for proposal in map(self.proposal, self.corrected_sets()) if proposal]
        # The smaller sets come first, so each further setting has to be worthwhile.
        for proposal in corrected:
            if proposal.speed_up >= WORTHWHILE * best.speed_up:
                best = proposals[Effect.CORRECTED] = proposal
        for setting in self._of(Effect.OBJECTIVE):
            further = self.proposal((*best.settings, setting))
            if further and further.speed_up >= WORTHWHILE * best.speed_up:
                best = proposals[Effect.OBJECTIVE] = further
        return proposals

    def corrected_sets(self) -> Iterator[tuple[SpeedSetting, ...]]:
        settings = self._of(Effect.CORRECTED)
        for count in range(1, len(settings) + 1):
            for chosen in combinations(settings, count):
                if sum(not setting.is_of_engines for setting in chosen) <= 1:  # the others are alternatives
                    yield chosen

    def proposal(self, settings: Sequence[SpeedSetting]) -> Proposal | None:
        """Return these settings with the same engines, or with clearly faster ones; None if a run would refuse all."""
        try:
            config = with_overrides(self._start.unsized, overrides_of(settings, self._config))
        except UserError:
            return None
        same = self._as_it_is(config)
        layouts = [same] if same else []
        for ranks in rank_counts(config, self._gpus):
            if ranks % config.learner.fewest_ranks == 0:
                divided = config.with_settings(learner={"world_size": ranks})
                layouts += with_engines(divided, self._arch, self._gpus, self._gpu, self._lengths)
        fitting = [layout for layout in layouts if layout.refusal is None]
        for layout in sorted(fitting, key=lambda layout: layout.step / (WORTHWHILE if layout is same else 1)):
            with suppress(UserError):
                check_engines(Run(layout.config, self._arch, self._gpu.capability))
                return self._proposal(tuple(settings), layout)
        return None

    def _improved(self, best: Proposal) -> Proposal:
        """Add each setting that keeps the distribution, if it is worthwhile."""
        for setting in self._of(Effect.NONE):
            proposal = self.proposal((*best.settings, setting))
            if proposal and proposal.speed_up >= WORTHWHILE * best.speed_up:
                best = proposal
        return best

    def _proposal(self, settings: tuple[SpeedSetting, ...], layout: Layout) -> Proposal:
        config, overrides = self._config, {}
        expert_tp = config.learner.expert_tensor_parallel_size or layout.config.learner.tensor_model_parallel_size
        config = config.with_settings(learner={"expert_tensor_parallel_size": expert_tp})
        for key, value in (overrides_of(settings, config) | layout.settings).items():
            if value != attrgetter(key)(config):
                overrides[key] = value
        return Proposal(settings, layout, overrides, self._seconds(self._base) / self._seconds(layout))

    def _as_it_is(self, config: Config) -> Layout | None:
        """Return the config's own layout, if it fits the GPUs."""
        arch, learner, rollout, ranks = self._arch, config.learner, config.rollout, config.learner.world_size or 1
        if gpus_of(config, ranks) != self._gpus or ranks % learner.fewest_ranks or not rollout.engines:
            return None
        with suppress(UserError):
            check_sizes(config, arch)
            sized = with_planned_sizes(config, arch, self._gpu)
            memory = planned_budget(sized, arch, self._gpu)
            if refusal_of(sized, memory) is None:
                seconds = compute_seconds(sized, arch, memory, ranks, self._gpu, self._lengths)
                return Layout(sized, config, memory, seconds, None)
        return None

    def _of(self, effect: Effect) -> list[SpeedSetting]:
        return [setting for setting in self.settings if setting.effect is effect]

    def _seconds(self, layout: Layout) -> float:
        return layout.step - layout.seconds.get("weights", 0.0) + self._sync
