"""recipe.skip_zero_variance: prompts whose latest groups gave no gradient are sampled less often.

It is GRESO (arXiv 2506.02177) with fixed probabilities, so a step's prompts follow from the seed and earlier results.
"""

import base64
import random
import zlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from megarl.algorithms.credit import is_filtered
from megarl.config import Config
from megarl.data.mixture import Deal
from megarl.data.prompts import PromptSet, stable_hash
from megarl.types import Prompt, SampleGroup

# The probability that a prompt is eligible in a step, after 0, 1, and 2 or more zero-variance groups in a row.
_ELIGIBLE = np.array([1.0, 0.1, 0.01])


@dataclass(frozen=True, kw_only=True)
class _StepPrompts(PromptSet):
    """The prompts as one step draws them. A source supplies skipped ones only if it has too few others."""

    is_skipped: np.ndarray  # bool[prompts]
    drawn_places: dict[str, int] = field(default_factory=dict)  # by prompt id

    def _scheduled(self, places: range, deal: Deal, step: int, seed: int) -> list[int]:
        scheduled = super()._scheduled(places, deal, step, seed)
        kept = {place for place in scheduled if not self.is_skipped[place]}
        rng = random.Random(stable_hash(seed, "skipping", step, places.start))
        others = (place for place in self._sampled(rng, places, deal.size) if place not in kept)
        return [place if place in kept else next(others) for place in scheduled]

    def _sampled(self, rng: random.Random, places: range, count: int) -> list[int]:
        is_skipped = self.is_skipped[places.start : places.stop]
        sampled: list[int] = []
        for is_candidate in (~is_skipped, is_skipped):
            candidates = places.start + np.flatnonzero(is_candidate)
            picks = rng.sample(range(len(candidates)), min(len(candidates), count - len(sampled)))
            sampled += candidates[picks].tolist()
        return sampled

    def _at(self, places: Sequence[int]) -> list[Prompt]:
        prompts = super()._at(places)
        self.drawn_places.update((prompt.id, place) for prompt, place in zip(prompts, places, strict=True))
        return prompts


class PromptSkipper:
    """Counts each prompt's latest zero-variance groups in a row, its *streak*, in one byte.

    A step sees only the results of steps that are over schedule.max_staleness steps older, so its prompts don't depend
    on when it is requested. A step may be requested and recorded again, as after an engine's samples are discarded.
    """

    def __init__(self, config: Config, prompts: PromptSet) -> None:
        self._config, self._prompts = config, prompts
        self._streaks = np.zeros(len(prompts.prompts), np.uint8)  # without the recent results
        self._recent: dict[int, list[tuple[int, bool]]] = {}  # step -> (place, whether its group was useless)
        self._requested: dict[int, _StepPrompts] = {}

    def prompts_for(self, step: int) -> PromptSet:
        """Return the set that a step draws its prompts and their replacements from."""
        draws = np.random.default_rng(stable_hash(self._config.run.seed, "skipping", step)).random(len(self._streaks))
        is_skipped = draws >= _ELIGIBLE[self._streaks_at(step)]
        self._requested[step] = _StepPrompts(**vars(self._prompts), is_skipped=is_skipped)
        return self._requested[step]

    def record(self, step: int, groups: Iterable[SampleGroup]) -> float:
        """Take note of all of a step's groups. Return the share of all prompts that weren't eligible in that step."""
        prompts, oldest_unseen = self._requested.pop(step), step - self._config.schedule.max_staleness
        self._streaks = self._streaks_at(step)
        self._recent = {earlier: results for earlier, results in self._recent.items() if earlier >= oldest_unseen}
        self._recent[step] = []
        for group in groups:  # with the hook's additions: a group that they rescue has a gradient
            rewards = [sample.reward for sample in (*group.samples, *group.unused) if sample.has_score]
            if len(rewards) > 1:
                is_useless = len(set(rewards)) == 1 or is_filtered(self._config.recipe, group)
                self._recent[step].append((prompts.drawn_places[group.prompt.id], is_useless))
        return float(prompts.is_skipped.mean())

    def state_dict(self) -> dict[str, Any]:
        streaks = base64.b64encode(zlib.compress(self._streaks.tobytes())).decode()
        return {"streaks": streaks, "recent": sorted(self._recent.items())}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._streaks[:] = np.frombuffer(zlib.decompress(base64.b64decode(state["streaks"])), np.uint8)
        self._recent = dict(state["recent"])

    def _streaks_at(self, step: int) -> np.ndarray:
        streaks = self._streaks.copy()
        for earlier, results in sorted(self._recent.items()):
            if earlier < step - self._config.schedule.max_staleness:
                for place, is_useless in results:
                    streaks[place] = min(streaks[place] + 1, len(_ELIGIBLE) - 1) if is_useless else 0
        return streaks
