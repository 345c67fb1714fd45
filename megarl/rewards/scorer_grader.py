"""Grades by a scorer in worker processes: the user's function, a judge, or the tests of a program."""

from __future__ import annotations

import asyncio
from functools import partial

from megarl.rewards.group import Group
from megarl.rewards.process import NoVerdict, SharedBatch, Workers
from megarl.rewards.scoring import Batch, Score
from megarl.rewards.verdicts import Verdict, verdict_of
from megarl.runtime.messages.harmful import Harmful
from megarl.runtime.messages.log import CORRECTED
from megarl.runtime.messages.terminal import harmful, warn_once
from megarl.workers.parcels import Shared
from megarl.workers.services.outages import Origin
from megarl.workers.services.retries import Retries

Outcome = list[Score] | NoVerdict  # of one call


class ScorerGrader:
    """Calls a scorer once per group if it is batched, or else once per response. Use it from one event loop.

    `has_numpy`: whether the workers' interpreter is megarl's. `wait_minutes`: of an evaluation, for a server.
    """

    def __init__(
        self, name: str, workers: Workers, correct_at: float | None, has_numpy: bool, wait_minutes: float
    ) -> None:
        self._name = name
        self._workers = workers
        self._correct_at = correct_at
        self._has_numpy = has_numpy
        self._retries = Retries[Outcome](f"the server of the reward {name}", "reward", wait_minutes, _outage_of)

    async def grade(self, group: Group, index: int) -> Verdict:
        if not await self._workers.is_batched():
            verdicts = self._verdicts([index], await self._call(group, [index]))
            return verdicts[index]
        if self._name not in group.calls:
            group.calls[self._name] = asyncio.create_task(self._grade_group(group))
        verdicts = await asyncio.shield(group.calls[self._name])
        return verdicts[index]

    async def _grade_group(self, group: Group) -> dict[int, Verdict]:
        """Wait for the whole group, and return its verdicts by the responses' indices."""
        await group.complete.wait()
        indices = sorted(group.completions)
        outcome = await self._call(group, indices)
        if group.is_evaluation and len(indices) > 1 and _is_blamed(outcome):
            return await self._grade_without_culprits(group, indices)
        return self._verdicts(indices, outcome)

    async def _grade_without_culprits(self, group: Group, indices: list[int]) -> dict[int, Verdict]:
        """Blame the responses that make a call fail by themselves, and grade the others as a group."""
        alone = await asyncio.gather(*(self._call(group, [index]) for index in indices))
        verdicts: dict[int, Verdict] = {}
        for index, outcome in zip(indices, alone, strict=True):
            if _is_blamed(outcome):
                verdicts |= self._verdicts([index], outcome)
        others = [index for index in indices if index not in verdicts]
        if not others:
            return verdicts
        return verdicts | self._verdicts(others, await self._call(group, others))

    async def _call(self, group: Group, indices: list[int]) -> Outcome:
        """Have these responses scored in one call. An evaluation repeats a failure that they can't have caused."""
        attempt = partial(self._attempt, self._batch(group, indices))
        outcome = await attempt()
        if not isinstance(outcome, NoVerdict):
            self._retries.note_success(attempt)
        elif group.is_evaluation and not outcome.may_be_policys:
            return await self._retries.repeat(attempt)
        return outcome

    async def _attempt(self, batch: SharedBatch) -> Outcome:
        try:
            return await self._workers.call(batch, len(batch.completions))
        except NoVerdict as failure:
            return failure.with_traceback(None)

    def _batch(self, group: Group, indices: list[int]) -> SharedBatch:
        batch = Batch(group.prompt, [group.completions[index] for index in indices])
        if not self._has_numpy:
            batch = batch.without_numpy()
        group.shared_prompt = group.shared_prompt or Shared(batch.prompt)
        return SharedBatch(group.shared_prompt, batch.completions, group.state)

    def _verdicts(self, indices: list[int], outcome: Outcome) -> dict[int, Verdict]:
        if isinstance(outcome, NoVerdict):
            is_caused = outcome.may_be_policys and len(indices) == 1  # of several, any may have caused it
            return dict.fromkeys(indices, Verdict(outcome.status, None, str(outcome), caused_failure=is_caused))
        for score in outcome:
            self._report(score)
        return {index: verdict_of(score, self._correct_at) for index, score in zip(indices, outcome, strict=True)}

    def _report(self, score: Score) -> None:
        """Raise HarmfulFinding for a scorer's mistake, and show its first warning."""
        name = self._name
        if score.mistake:
            harmful(Harmful.REWARD_ARGUMENT, f"reward {name} {score.mistake}", "reward.name", topic=("mistake", name))
        if score.warning:
            warn_once(CORRECTED, f"reward {name} {score.warning}", "reward.name", topic=("reward", name))


def _is_blamed(outcome: Outcome) -> bool:
    return isinstance(outcome, NoVerdict) and outcome.may_be_policys


def _outage_of(outcome: Outcome) -> str:
    return str(outcome) if isinstance(outcome, NoVerdict) and outcome.origin is Origin.SERVER else ""
