"""Grades by comparing a response's answer with the ground truth, as the math reward does.

This process extracts answers, compares them exactly and applies the guards. Any other comparison goes to a worker, and
each distinct one goes there only once.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from dataclasses import replace

from megarl.rewards import Reward
from megarl.rewards.group import Group
from megarl.rewards.process import NoVerdict, Workers
from megarl.rewards.questions import Question
from megarl.rewards.scoring import Score
from megarl.rewards.verdicts import Verdict, verdict_of
from megarl.types import RewardStatus

CACHED_VERDICTS = 1 << 14
MAX_CACHED_CHARACTERS = 1024  # the longest answer or ground truth whose verdict is cached
MAX_REFERENCE_CHARACTERS = 4096


class AnswerGrader:
    """Grades with a reward that has no scorer. Use it from one event loop."""

    def __init__(self, reward: Reward, workers: Workers, correct_at: float | None) -> None:
        self._reward = reward
        self._workers = workers
        self._correct_at = correct_at
        self._cache: OrderedDict[Question, Verdict] = OrderedDict()  # the least recently used first
        self._in_workers: dict[Question, asyncio.Task[Verdict]] = {}

    async def grade(self, group: Group, index: int) -> Verdict:
        """Return the verdict on a response, which is right if all pairs of one of its alternatives are equal.

        A comparison that fails is the result only if it could have made the answer right.
        """
        answer, alternatives = self._reward.alternatives_of(group.completions[index].text, group.prompt)
        verdicts = []
        for pairs in alternatives:
            verdict = min([await self.compare(*pair) for pair in pairs], key=_merit)
            verdicts.append(verdict if len(pairs) == 1 else replace(verdict, extracted=answer))
            if verdict.score:
                break
        if not verdicts:
            return replace(self._verdict(False, "another number of items"), extracted=answer)
        return max(verdicts, key=_merit)

    async def compare(self, answer: str, reference: str) -> Verdict:
        """Return the verdict on an extracted answer, given the ground truth `reference`.

        An empty answer is NO_ANSWER, unless the reward reads whole responses. Otherwise the first of these decides: the
        cache, the exact comparison, the guards (a refusal is a wrong answer), or a worker.
        """
        question = answer, reference
        if not answer and not self._reward.whole_response:
            return Verdict(RewardStatus.NO_ANSWER, None, "no answer")
        if question in self._cache:
            self._cache.move_to_end(question)
            return self._cache[question]
        if question not in self._in_workers:
            is_correct = self._reward.fast_verdict(answer, reference)
            if is_correct is not None:
                return self._remembered(question, self._verdict(is_correct, "exact comparison"))
            if refusal := self._refusal(answer, reference):
                return self._remembered(question, self._verdict(False, f"guard: {refusal}"))
            self._in_workers[question] = asyncio.create_task(self._compare_in_worker(question))
        return await asyncio.shield(self._in_workers[question])

    def _refusal(self, answer: str, reference: str) -> str | None:
        """Return why this answer or ground truth must not be sent to a worker, or None if both may be sent."""
        refusal = self._reward.guard(answer)
        if refusal is not None:
            return refusal
        if len(reference) > MAX_REFERENCE_CHARACTERS and not self._reward.whole_response:
            return "the ground truth is too long to compare with"
        if refusal := self._reward.guard(reference):
            return f"of the ground truth: {refusal}"
        return None

    async def _compare_in_worker(self, question: Question) -> Verdict:
        """A timeout counts as wrong if the reward's `outweighs` says so, as for a huge answer."""
        try:
            (score,) = await self._workers.call(question)
            verdict = verdict_of(score, self._correct_at)
        except NoVerdict as failure:
            verdict = Verdict(failure.status, None, str(failure), caused_failure=failure.may_be_policys)
            if failure.status is RewardStatus.TIMEOUT and self._reward.outweighs(*question):
                verdict = self._verdict(False, f"{failure}, and much more than the ground truth")
        finally:
            del self._in_workers[question]
        return self._remembered(question, verdict)

    def _remembered(self, question: Question, verdict: Verdict) -> Verdict:
        """Return the verdict with its answer, and cache it unless it is a failure or its texts are long."""
        answer, _ = question
        if not self._reward.whole_response:
            verdict = replace(verdict, extracted=answer)
        if verdict.status.is_verdict and max(map(len, question)) <= MAX_CACHED_CHARACTERS:
            self._cache[question] = verdict
            if len(self._cache) > CACHED_VERDICTS:
                self._cache.popitem(last=False)
        return verdict

    def _verdict(self, is_correct: bool, reason: str) -> Verdict:
        return verdict_of(Score(is_correct), self._correct_at, reason)


def _merit(verdict: Verdict) -> tuple[bool, bool, bool]:
    """Order verdicts from no answer, over wrong and failed, to right."""
    return bool(verdict.score), verdict.status.failed, verdict.status is not RewardStatus.NO_ANSWER
