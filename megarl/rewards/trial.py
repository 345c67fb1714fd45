"""Try a reward before a run: on the first problem of each set, and the code reward's tests on every row."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

import numpy as np

from megarl.rewards.code.cases import tests_of
from megarl.rewards.pool import Group, RewardPool
from megarl.rewards.scoring import Completion, TrainerState
from megarl.types import Prompt, UserError

if TYPE_CHECKING:
    from megarl.data.problems import Problem

MOST_KINDS = 16


def first_of_each_kind(problems: Iterable[Problem]) -> list[Prompt]:
    """Return the first problem of each set and data_source: a reward may know only some of these."""
    first: dict[tuple[str, str], Prompt] = {}
    for problem in problems:
        if (kind := (problem.source, problem.data_source)) not in first:
            first[kind] = problem.as_prompt()
        if len(first) == MOST_KINDS:
            break
    return [*first.values()]


def try_reward(pool: RewardPool, name: str, where: str, prompt: Prompt, size: int, steps: int) -> None:
    """Raise UserError if the reward gives no verdict on the problem's own answer, or on 1 where it has none.

    The group is filled with longer copies, for functions that compare responses. Its token ids are placeholders.
    """
    group, answer = Group(prompt, size, TrainerState(max_steps=steps)), prompt.answer or "1"
    completions = [Completion(answer + " " * i, token_ids=np.arange(8 + i, dtype=np.int32)) for i in range(size)]
    futures = [pool.submit(group, i, completion) for i, completion in enumerate(completions)]
    verdict, *_ = [future.result() for future in futures]
    if verdict.status.failed:
        response = "its own answer" if prompt.answer else "the response 1"
        raise UserError(f"reward.name={name} fails on {prompt.id} ({where}) and {response}: {verdict.reason}")


def check_tests(where: str, prompts: Iterable[Prompt], key: str | None) -> None:
    """Raise UserError for the first row whose tests the code reward can't read."""
    for prompt in prompts:
        try:
            tests_of(prompt, key)
        except ValueError as error:
            raise UserError(
                f"reward.name=code can't grade {prompt.id} ({where}): {error}; correct the row, or name the column of "
                "the tests in reward.code.tests_key"
            ) from None
