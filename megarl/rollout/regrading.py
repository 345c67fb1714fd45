"""Grade stored responses again, without an engine."""

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack
from itertools import batched
from typing import Self

from msgspec.structs import replace

from megarl.config import Config
from megarl.rewards.pool import Group, RewardPool, Verdict
from megarl.rewards.scoring import Completion, TrainerState
from megarl.rewards.unscored import score_unscored
from megarl.rollout.grading import plain_transcript
from megarl.rollout.task import grades_only_answered, reward_pool
from megarl.sample_endings import ENVIRONMENT_FAILURES, TEST_OUTPUT, ending_from
from megarl.samples.table import (
    StoredGroup,
    StoredSample,
    as_group,
    prompt_of,
    scored_as_a_whole,
    stored_answer,
    with_verdicts,
)
from megarl.types import Prompt, RewardStatus

GROUPS_AT_ONCE = 256


class Regrader:
    """Grades stored samples with the rewards of a config's tasks. Use as a context manager.

    `find_prompt` returns a sample's prompt with its row's columns. `kept` counts the episodes that keep their verdicts,
    because an earlier release didn't store what the reward has read of them.
    """

    def __init__(self, config: Config, find_prompt: Callable[[StoredSample], Prompt] = prompt_of) -> None:
        self._config, self._tasks, self._find_prompt = config, config.of_tasks, find_prompt
        self._held = ExitStack()
        self._pools = {name: self._held.enter_context(reward_pool(task.reward)) for name, task in self._tasks.items()}
        self.kept = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._held.close()

    def needs_tokens(self) -> str | None:
        """Return a reward function that takes the responses' token ids, which aren't stored."""
        for pool in self._pools.values():
            pool.check()
            for name, loaded in pool.loaded.items():
                if loaded.takes_tokens:
                    return name
        return None

    def regraded(self, groups: Sequence[StoredGroup], step: int = 0, counts_votes: bool = True) -> list[StoredGroup]:
        """Return a step's or an evaluation's groups with new verdicts. Rewards are told that `step` steps are done."""
        state, graded = TrainerState(step, self._config.run.steps), list[StoredGroup]()
        for batch in batched(groups, GROUPS_AT_ONCE, strict=False):
            prompts = [self._find_prompt(rows[0]) for rows in batch]
            verdicts = [self._submit(rows, prompt, state) for rows, prompt in zip(batch, prompts, strict=True)]
            for rows, prompt, of_group in zip(batch, prompts, verdicts, strict=True):
                graded.append(
                    [_with_verdict(row, prompt, verdict) for row, verdict in zip(rows, of_group, strict=True)]
                )
        scored = [*map(as_group, graded)]
        is_evaluation = bool(graded) and graded[0][0].kind == "eval"
        for name, task in self._tasks.items():
            of_task = [group for group in scored if group.prompt.task == name]
            score_unscored(of_task, task.reward.truncated_score)
            if is_evaluation and counts_votes:
                self._pools[name].count_votes(of_task).result()
        graded = [*map(with_verdicts, graded, scored, strict=False)]
        return scored_as_a_whole(graded, self._config.truncated_scores) if is_evaluation else graded

    def _submit(self, rows: StoredGroup, prompt: Prompt, state: TrainerState) -> list[Future[Verdict] | None]:
        """Start grading a group as `Grading` does. None: the sample keeps its verdict."""
        pool, group = self._pools[prompt.task], Group(prompt, len(rows), state, rows[0].kind == "eval")
        is_gradable = bool(prompt.answer) or not grades_only_answered(self._tasks[prompt.task])
        verdicts: list[Future[Verdict] | None] = []
        for index, row in enumerate(rows):
            has_failed = row.status.failed and row.ending in ENVIRONMENT_FAILURES
            lacks_input = row.turns is not None and row.reward_input is None
            self.kept += lacks_input and not has_failed
            if has_failed or lacks_input or not is_gradable:
                pool.skip(group, index)
                verdicts.append(None)
            else:
                verdicts.append(_submit_sample(pool, group, index, row))
        return verdicts


def _submit_sample(pool: RewardPool, group: Group, index: int, row: StoredSample) -> Future[Verdict]:
    completion = Completion(row.response, row.finish_reason == "length")
    if row.reward_input:
        messages = row.reward_input.get("messages", plain_transcript(row.turns or [], row.unread or []))
        completion = Completion(row.reward_input["text"], completion.truncated, None, row.response, messages)
        if (score := row.reward_input.get("environment_score")) is not None:
            if not pool.has_environment_term:
                pool.skip(group, index)
                scored = Future[Verdict]()
                scored.set_result(pool.scored(score))
                return scored
            group.environment_scores[index] = score
    elif row.status is RewardStatus.NO_ANSWER and row.tokens == 1:  # its text is only what the prompt has opened
        completion = Completion("")
    return pool.submit(group, index, completion)


def _with_verdict(row: StoredSample, prompt: Prompt, graded: Future[Verdict] | None) -> StoredSample:
    row = replace(row, answer=stored_answer(prompt.answer), task=prompt.task or None, vote=None)
    if graded is None:
        return row
    verdict = graded.result()
    has_own_ending = row.turns is not None and row.ending in (*ENVIRONMENT_FAILURES, "round_limit")
    extra = verdict.extra | {name: value for name, value in (row.extra or {}).items() if name == TEST_OUTPUT}
    reason = verdict.reason if verdict.status.failed else None
    return replace(
        row,
        status=verdict.status,
        extracted=verdict.extracted,
        reward=verdict.score,
        parts=verdict.parts,
        extra=extra or None,
        caused_failure=verdict.caused_failure,
        reason=reason or (row.reason if has_own_ending else None),
        ending=str(ending_from(verdict.status, row.finish_reason, extra, row.ending if has_own_ending else None)),
    )
