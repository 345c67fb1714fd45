"""The harmful findings: mistakes that give a wrong result. Each refuses a run, or saves and stops it.

`run.accept` lists the ones that a user has accepted. docs/troubleshooting.md has a row for each.
"""

from __future__ import annotations

from enum import StrEnum, auto


class Harmful(StrEnum):
    """A harmful finding, whose value is its name in `run.accept`."""

    NO_VERDICTS = auto()
    NO_UPDATES = auto()
    EVALUATION_OVERLAP = auto()
    PARTIAL_EVALUATION = auto()
    WRONG_SPLIT = auto()
    INCOMPLETE_PROMPTS = auto()
    UNREAD_KEYS = auto()
    DROPPED_PROMPTS = auto()
    DROPPED_DEMONSTRATIONS = auto()
    LOST_REASONING = auto()
    UNSEEN_MEDIA = auto()
    LITERAL_PLACEHOLDER = auto()
    OVERLONG_EPISODES = auto()
    AMBIGUOUS_ANSWERS = auto()
    UNMATCHABLE_ANSWERS = auto()
    UNUSED_SETTING = auto()
    TRUNCATED_SAMPLING = auto()
    ADAPTER_LAYOUT = auto()
    SHORT_REFERENCE = auto()
    OTHER_END_TOKEN = auto()
    IMAGE_SETTING = auto()
    TEMPLATE_VARIABLE = auto()
    IGNORED_REWARD = auto()
    REWARD_ARGUMENT = auto()
    FAILING_REWARD = auto()
    FAULTY_TESTS = auto()
    MISSING_ARGUMENT = auto()
    NO_POLICY_GRADIENT = auto()
    RANDOM_OBJECTIVE = auto()
    UNGRADED_FILTER = auto()
    REJECTED_SOLUTIONS = auto()
    UNSEEN_EPISODE_IMAGES = auto()
    GLOBAL_STATE = auto()
    EDITED_DATA = auto()
