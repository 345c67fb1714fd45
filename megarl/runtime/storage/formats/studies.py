"""The records of a study's runs, of which some may be an earlier release's. All must be measured alike."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from megarl.runtime.storage.formats.inputs import BEFORE_FORMAT_6, BEGAN_WITH, Inputs


class Answers(Protocol):
    """The answers of one evaluation to the problems of one set."""

    correct: list[int]  # for each problem
    numbers: list[int] | None  # equal for the repeats of a problem; None: there are none


def keeps_checkpoints(record: Inputs) -> bool:
    """Return whether a study's row may have begun before its built-in config had study.drop_optimizer."""
    return record.get(BEGAN_WITH, BEFORE_FORMAT_6) == BEFORE_FORMAT_6


def migrate_learner_tokens(runs: Sequence[dict[str, list[Any]]]) -> bool:
    """Put tokens/pass in the place of tokens/gradient in all runs, if one is from before that; return whether so.

    A run is given as metric -> its value in each step. tokens/pass is what the learner did compute, also for
    run.track_kl alone.
    """
    if all(None not in steps.get("tokens/gradient", [None]) for steps in runs):
        return False
    for steps in runs:
        steps.pop("tokens/gradient", None)
        if "tokens/pass" in steps:
            steps["tokens/gradient"] = steps["tokens/pass"]
    return True


def migrate_repeats(evaluations: Sequence[Mapping[str, Answers]]) -> None:
    """Mark the same problems as repeats in all evaluations, which are compared problem by problem.

    An evaluation is given as set -> its answers. Those of earlier releases mark no repeats.
    """
    sets = [(name, answers) for evaluation in evaluations for name, answers in evaluation.items()]
    repeats = {(name, len(answers.numbers)): answers.numbers for name, answers in sets if answers.numbers}
    for name, answers in sets:
        answers.numbers = repeats.get((name, len(answers.correct)))
