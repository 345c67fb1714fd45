"""The score of responses that have none from the reward: truncated and empty ones, and those that caused a failure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from megarl.types import RewardStatus, Sample, SampleGroup

FINISHED = (RewardStatus.CORRECT, RewardStatus.WRONG, RewardStatus.SCORED)
UNSCORED = (RewardStatus.TRUNCATED, RewardStatus.NO_ANSWER)


def score_unscored(groups: Sequence[SampleGroup], truncated: float | None, across_prompts: bool = True) -> None:
    """Give them 0, or the lowest score of their group if that is lower: neither running out of tokens nor a crash beats
    a wrong answer. A group without one takes the lowest of all these groups, of one task, if `across_prompts`.

    A group that fails entirely stays masked, because its row or the user's code may be at fault. One sample alone can't
    show that, so if `across_prompts`, it is scored unless all groups fail.

    `truncated`: reward.truncated_score. It may be called again when the groups have grown.
    """
    task_lowest = _lowest(sample for group in groups for sample in group.graded) if across_prompts else 0.0
    scores_lone_failures = across_prompts and any(group.has_verdict for group in groups)
    for group in groups:
        samples = group.graded
        has_wrong = any(sample.status in FINISHED and not sample.correct for sample in samples)
        lowest = _lowest(samples) if has_wrong else min(task_lowest, _lowest(samples))
        scores_failures = group.has_verdict or (len(group.drawn) == 1 and scores_lone_failures)
        for sample in samples:
            if sample.status is RewardStatus.TRUNCATED and truncated is not None:
                sample.score = truncated
            elif sample.status in UNSCORED:
                sample.score = lowest or None
            elif sample.caused_failure:
                sample.score = lowest if scores_failures else None


def score_evaluation(groups: Iterable[SampleGroup], truncated: Mapping[str, float | None]) -> None:
    """Score them once an evaluation is complete: across the prompts of each set, and with 0 for every term of a sum.

    Otherwise a checkpoint would gain by not finishing hard problems, or by failing on them. Only if all of a set's
    samples fail is none of them blamed. `truncated`: reward.truncated_score of each task.
    """
    sets = defaultdict[str, list[SampleGroup]](list)
    for group in groups:
        sets[group.prompt.source].append(group)
    for own in sets.values():
        score_unscored(own, truncated[own[0].prompt.task])
        samples = [sample for group in own for sample in group.drawn]
        terms = dict.fromkeys((term for sample in samples for term in sample.parts), 0.0)
        has_verdict, lowest = any(group.has_verdict for group in own), _lowest(samples)
        for sample in samples:
            sample.caused_failure &= has_verdict
            if sample.caused_failure and sample.score is None:
                sample.score = lowest
            if sample.status in UNSCORED or sample.is_penalised:
                sample.parts = terms.copy()


def _lowest(samples: Iterable[Sample]) -> float:
    return min([0.0, *(sample.reward for sample in samples if sample.status in FINISHED)])
