"""Why a sample has ended."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum
from typing import Any

from megarl.types import RewardStatus, Sample


class Ending(str, Enum):  # noqa: UP042  StrEnum would change how a member prints
    """Why a sample has ended. This doesn't say whether it is scored or masked."""

    ANSWER = "answer"  # the policy or the environment has finished
    TOKEN_LIMIT = "token_limit"
    ROUND_LIMIT = "round_limit"  # environment.max_tool_rounds
    TIMEOUT = "timeout"  # of the environment, or of a program under the code reward
    ERROR = "error"  # an exception of the environment, or a conversation that the chat template rejects
    OUTAGE = "outage"  # of a network, a server or the machine
    SETUP_FAILURE = "setup_failure"  # of a task's container or harness, before the policy's first turn
    WORKER_DEATH = "worker_death"
    GRADING_FAILURE = "grading_failure"  # the response is complete, but a reward or a teacher has failed on it

    def __str__(self) -> str:
        return self.value


ENVIRONMENT_FAILURES = (Ending.TIMEOUT, Ending.ERROR, Ending.OUTAGE, Ending.SETUP_FAILURE, Ending.WORKER_DEATH)
TEST_OUTPUT = "test_output"  # the key of the end of a container task's test output, in an episode and in `extra`


def ending_of(sample: Sample) -> Ending:
    """Return why a sample has ended."""
    return ending_from(sample.status, sample.finish_reason, sample.extra, (sample.episode or {}).get("ending"))


def ending_from(status: str, finish_reason: str, extra: Mapping[str, Any], of_episode: str | None) -> Ending:
    """Return the ending that follows from a sample's fields."""
    if of_episode and of_episode != Ending.ROUND_LIMIT:
        return Ending(of_episode)
    if status in (RewardStatus.TIMEOUT, RewardStatus.ERROR):
        return Ending.GRADING_FAILURE
    if finish_reason == "length":
        return Ending.TOKEN_LIMIT
    if str(extra.get("failure")).endswith("time limit"):  # as the code reward words it
        return Ending.TIMEOUT
    return Ending(of_episode or Ending.ANSWER)
