"""The verdict on a response, and how it follows from the scores of a reward's terms."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from megarl.rewards import Reward
from megarl.rewards.scoring import Score
from megarl.types import FEEDBACK, Prompt, RewardStatus


@dataclass(frozen=True)
class Verdict:
    """The verifier's conclusion about one response, the extracted answer, and the step that reached the conclusion."""

    status: RewardStatus
    extracted: str | None
    reason: str
    score: float | None = None  # None where no answer was compared
    parts: dict[str, float] = field(default_factory=dict)  # the score of each part of a sum
    extra: dict[str, Any] = field(default_factory=dict)  # what a user's function has logged
    unset_key: str = ""  # of a failed episode: the config key that would have scored it
    caused_failure: bool = False  # the response has caused the timeout or error, and is to be penalised


def verdict_of(score: Score, correct_at: float | None, reason: str = "checked") -> Verdict:
    """Convert a score to a verdict, whose status is CORRECT if the score is True or a number >= `correct_at`.

    Other scores are WRONG. Without `correct_at`, the status is SCORED instead. A score without a value gives ERROR if
    it has an error message, or else ABSTAINED.
    """
    if score.value is None:
        if score.error:
            return Verdict(
                RewardStatus.ERROR, None, score.error, extra=score.extra, caused_failure=score.caused_failure
            )
        return Verdict(RewardStatus.ABSTAINED, None, "no verdict", extra=score.extra)
    if correct_at is None:
        return Verdict(RewardStatus.SCORED, None, reason, float(score.value), extra=score.extra)
    is_correct = score.value if isinstance(score.value, bool) else score.value >= correct_at
    status = RewardStatus.CORRECT if is_correct else RewardStatus.WRONG
    return Verdict(status, None, reason, float(score.value), extra=score.extra)


def unless_restated(reward: Reward, verdict: Verdict, prompt: Prompt) -> Verdict:
    """Return the verdict, changed to a score of 0 (and CORRECT to WRONG) if its answer only repeats the problem."""
    if not verdict.score or not verdict.extracted:
        return verdict
    if not reward.repeats(verdict.extracted, prompt):
        return verdict
    status = RewardStatus.WRONG if verdict.status is RewardStatus.CORRECT else verdict.status
    return Verdict(status, verdict.extracted, "the problem itself", 0.0)


@dataclass(frozen=True)
class WeightedSum:
    """A reward of several terms."""

    reward: Reward
    terms: Mapping[str, Reward]  # by name
    correct_at: float | None
    correct_term: str | None  # which decides what is correct; None: the total does

    def combined(self, verdicts: Mapping[str, Verdict], prompt: Prompt, is_truncated: bool) -> Verdict:
        """Combine the terms' verdicts on one response.

        If a term has failed, its failure is the result. A term that abstains is left out of the sum, and one whose
        answer only repeats the problem scores 0. If the deciding term abstains, the response is only SCORED, unless it
        is truncated: running out of tokens is no way to leave a pass rate.
        """
        if failure := _first_failure(verdicts):
            return failure
        decided = {
            name: unless_restated(self.terms[name], verdict, prompt)
            for name, verdict in verdicts.items()
            if verdict.status.is_verdict
        }
        scores = {name: verdict.score or 0.0 for name, verdict in decided.items()}
        total = self.reward.total(scores) if scores else None
        combined = replace(verdict_of(Score(total, extra=_joined_extra(verdicts)), self.correct_at), parts=scores)
        if not (scores and self.correct_term):
            return combined
        if (deciding := decided.get(self.correct_term)) is None:
            return replace(combined, status=RewardStatus.WRONG if is_truncated else RewardStatus.SCORED)
        status = RewardStatus.CORRECT if deciding.status is RewardStatus.CORRECT else RewardStatus.WRONG
        return replace(combined, status=status, extracted=deciding.extracted)


def _first_failure(verdicts: Mapping[str, Verdict]) -> Verdict | None:
    is_caused = any(verdict.caused_failure for verdict in verdicts.values())
    for name, verdict in verdicts.items():
        if verdict.status.failed:
            return Verdict(verdict.status, None, f"{name}: {verdict.reason}", caused_failure=is_caused)
    return None


def _joined_extra(verdicts: Mapping[str, Verdict]) -> dict[str, Any]:
    """Return what the terms have logged, with all of their feedback."""
    extra = {key: value for verdict in verdicts.values() for key, value in verdict.extra.items()}
    if FEEDBACK in extra:
        feedback = (verdict.extra.get(FEEDBACK) for verdict in verdicts.values())
        extra[FEEDBACK] = "\n".join(str(text) for text in feedback if text)
    return extra
