"""Pool the equivalent answers to a problem, for maj@k."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence

from megarl.rewards.tally import tally
from megarl.types import Sample


async def set_votes(samples: Sequence[Sample], are_equal: Callable[[str, str], Awaitable[bool]]) -> None:
    """Give each sample with an answer the commonest of the equivalent answers as its `vote`; a lone sample gets none.

    All correct answers are equivalent. Wrong ones are compared only if they could outvote them, since that is slow.
    """
    correct = Counter(sample.extracted for sample in samples if sample.extracted and sample.correct)
    wrong = Counter(sample.extracted for sample in samples if sample.extracted and not sample.correct)
    votes = {answer: correct.most_common(1)[0][0] for answer in correct}
    candidates: list[str] = []
    missing = tally(samples).missing  # these could join either side
    is_open = correct.total() + missing > 0 and correct.total() <= wrong.total() + missing
    for answer, _ in wrong.most_common() if is_open else ():
        for candidate in candidates:
            if await are_equal(answer, candidate):
                votes[answer] = candidate
                break
        else:
            candidates.append(answer)
    for sample in samples:
        if sample.extracted and len(samples) > 1:
            sample.vote = votes.get(sample.extracted, sample.extracted)
