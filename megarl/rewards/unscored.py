"""The score of responses that the reward hasn't seen, because they are truncated or empty."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from megarl.types import RewardStatus, Sample, SampleGroup

FINISHED = (RewardStatus.CORRECT, RewardStatus.WRONG, RewardStatus.SCORED)


def score_unscored(groups: Sequence[SampleGroup], truncated: float | None, across_prompts: bool = True) -> None:
    """Give them 0, or the lowest score of their group if that is lower: running out of tokens never beats a wrong
    answer. A group without one takes the lowest of all these groups, which are of one task, if `across_prompts`.

    `truncated`: reward.truncated_score. It may be called again when the groups have grown.
    """
    samples = [[*group.drawn, *([group.greedy] if group.greedy else [])] for group in groups]
    of_all = _lowest(one for own in samples for one in own) if across_prompts else 0.0
    for own in samples:
        has_wrong = any(one.status in FINISHED and not one.correct for one in own)
        lowest = _lowest(own) if has_wrong else min(of_all, _lowest(own))
        for sample in own:
            if sample.status is RewardStatus.TRUNCATED and truncated is not None:
                sample.score = truncated
            elif sample.status in (RewardStatus.TRUNCATED, RewardStatus.NO_ANSWER):
                sample.score = lowest or None


def _lowest(samples: Iterable[Sample]) -> float:
    return min([0.0, *(sample.reward for sample in samples if sample.status in FINISHED)])
