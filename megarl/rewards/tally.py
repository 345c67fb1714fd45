"""Counts verdicts. Every pass rate and accuracy is computed from a `Tally`, so all treat a sample alike."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple, Protocol

from megarl.types import RewardStatus


class Graded(Protocol):
    """A sample of the loop, or a stored one."""

    @property
    def status(self) -> RewardStatus: ...

    @property
    def caused_failure(self) -> bool: ...


class Tally(NamedTuple):
    """How many samples are of each kind."""

    correct: int = 0
    wrong: int = 0  # also truncated and empty responses, and those that have caused their failure
    missing: int = 0  # the verdict could be either: grading or the environment has failed for another cause
    abstained: int = 0  # the reward says nothing about correctness, on purpose

    @property
    def judged(self) -> int:
        return self.correct + self.wrong

    @property
    def pass_rate(self) -> float | None:
        """The share of correct samples among those that are correct or wrong; None if there is none."""
        return self.correct / self.judged if self.judged else None


def tally(samples: Iterable[Graded]) -> Tally:
    correct = wrong = missing = abstained = 0
    for sample in samples:
        if sample.status is RewardStatus.CORRECT:
            correct += 1
        elif sample.status in (RewardStatus.ABSTAINED, RewardStatus.SCORED):
            abstained += 1
        elif sample.status.failed and not sample.caused_failure:
            missing += 1
        else:
            wrong += 1
    return Tally(correct, wrong, missing, abstained)


def is_only_scored(samples: Iterable[Graded]) -> bool:
    """Whether the reward has given these samples scores, and has called none of them correct or wrong."""
    statuses = {sample.status for sample in samples}
    return RewardStatus.SCORED in statuses and not statuses & {RewardStatus.CORRECT, RewardStatus.WRONG}


def count_abstentions(samples: Iterable[Graded], has_correctness: bool) -> int:
    """Where there is an accuracy, a sample with only a score counts too: the term that decides has abstained."""
    if has_correctness:
        return tally(samples).abstained
    return sum(sample.status is RewardStatus.ABSTAINED for sample in samples)
