"""Filters a step's samples and computes their advantages, and provides the arguments of the user's custom functions."""

import json
import math
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import replace
from itertools import compress
from typing import Any

import numpy as np
import torch
from torch import Tensor

from megarl.algorithms.credit import credit_groups, valid_groups
from megarl.algorithms.custom import custom_function, own_filter, step_arguments
from megarl.batch import Credit
from megarl.config import Config
from megarl.plugins.calls import Offered, mean_metrics
from megarl.plugins.loader import terms
from megarl.plugins.state import States
from megarl.recipes.recipe import Recipe
from megarl.rewards.tally import tally
from megarl.rewards.unscored import FINISHED, score_unscored
from megarl.types import Prompt, Rollout, Sample, SampleGroup


def credit_step(config: Config, rollout: Rollout, step: int, scored: Offered | None = None) -> Credit:
    """Return which of a step's samples are in the loss, their advantages, and the metrics of the custom functions.

    `step` counts from 0. `scored` has those arguments of a custom advantage function that the learner has computed.
    """
    recipe = config.recipe
    all_groups = [*rollout.groups, *rollout.replaced]
    for group in all_groups:
        passes_filter(config, group, step, rollout.requested_states)  # sets group.passed and group.filter_metrics
    advantage_arguments = None
    if recipe.advantage:
        advantage_arguments = {
            **sample_arguments(config, valid_groups(recipe, rollout.groups), step, rollout.states),
            **(scored or {}),
        }
    credit = credit_groups(recipe, rollout.groups, config.response_limits, advantage_arguments)
    group_metrics = mean_metrics(group.hook_metrics | group.filter_metrics for group in all_groups)
    return replace(credit, metrics=group_metrics | credit.metrics)


def passes_filter(config: Config, group: SampleGroup, step: int, states: States | None = None) -> bool:
    """Return whether recipe.filter keeps any sample of a complete group. Without a filter, every group passes.

    The filter is called at most once per group: its result is stored in `group.passed` and `group.filter_metrics`.
    """
    if not config.recipe.filter:
        return True
    if group.passed is None:
        graded_group = graded_copy(config, group)
        decisions: list[bool] = []  # one for each sample of the copy
        if graded_group.samples:
            arguments = sample_arguments(config, [graded_group], step, states)
            decisions, group.filter_metrics = own_filter(config.recipe, arguments, len(graded_group.samples))
        remaining_decisions = iter(decisions)
        group.passed = [is_scored and next(remaining_decisions) for is_scored in scored_alone(group)]
    return any(group.passed)


def graded_copy(config: Config, group: SampleGroup) -> SampleGroup:
    """Return a copy of the group whose `samples` are copies of those that have a score.

    The scores of its truncated, empty and failed responses follow from this group alone, because timing decides which
    other groups are complete.
    """
    graded_group = SampleGroup(group.prompt, [*map(copy, compress(group.samples, scored_alone(group)))])
    score_unscored([graded_group], config.truncated_scores[group.prompt.task], across_prompts=False)
    return replace(graded_group, unused=group.unused)


def scored_alone(group: SampleGroup) -> list[bool]:
    """Return which of `group.samples` have a score whatever the other groups hold."""
    has_verdict = group.has_verdict
    return [sample.status.is_verdict or (sample.caused_failure and has_verdict) for sample in group.samples]


def pass_rate(group: SampleGroup) -> float:
    """Return the pass rate of a group's drawn samples, or 0 if none of them is correct or wrong."""
    return tally(group.drawn).pass_rate or 0.0


def fill_reward_terms(config: Config, groups: Sequence[SampleGroup]) -> None:
    """Give the made-up samples of a trial or a rehearsal a score for each term of their reward, as grading would.

    If the reward has several terms, each term in a finished sample's `parts` is set to the sample's whole reward.
    """
    for group in groups:
        term_names = terms(config.of_tasks[group.prompt.task].reward.name)
        for sample in group.samples:
            if len(term_names) > 1 and sample.status in FINISHED:
                sample.parts = dict.fromkeys(term_names, sample.reward)


def sample_arguments(
    config: Config, groups: Sequence[SampleGroup], step: int, states: States | None = None
) -> dict[str, Callable[[], Any]]:
    """Return the arguments that a custom function may take about these groups' samples, by name.

    Each value is a callable that computes the argument on demand. The custom function gets copies, which it may change.
    """
    pairs = [(group.prompt, sample) for group in groups for sample in group.samples]

    def per_sample(attribute: str, dtype: torch.dtype) -> Callable[[], Tensor]:
        """Return a callable that gathers this attribute of all samples into one tensor."""
        return lambda: torch.tensor([getattr(sample, attribute) for _, sample in pairs], dtype=dtype)

    def per_token(attribute: str, dtype: torch.dtype) -> Callable[[], list[Tensor]]:
        """Return a callable that gives one tensor per sample: this attribute at the tokens that the policy sampled."""
        return lambda: [
            torch.tensor(_at_sampled_tokens(sample, getattr(sample, attribute)), dtype=dtype) for _, sample in pairs
        ]

    def repeat_per_sample(group_value: Callable[[SampleGroup], Any]) -> list[Any]:
        """Compute a value once for each group, and return a list that repeats it for each of the group's samples."""
        values: list[Any] = []
        for group in groups:
            values += [group_value(group)] * len(group.samples)
        return values

    return {
        **step_arguments(step, states or {}),
        "rewards": per_sample("reward", torch.float64),
        "prompts": lambda: torch.tensor([i for i, group in enumerate(groups) for _ in group.samples]).long(),
        "correct": per_sample("correct", torch.bool),
        "lengths": per_sample("sampled_tokens", torch.int64),
        "truncated": per_sample("truncated", torch.bool),
        "added": per_sample("added", torch.bool),
        "off_policy": per_sample("off_policy", torch.bool),
        "pool_pass_rate": lambda: torch.tensor(repeat_per_sample(pass_rate), dtype=torch.float64),
        "terms": lambda: _scores_by_term(config, pairs),
        "rows": lambda: repeat_per_sample(lambda group: plain_row(group.prompt)),
        "row_ids": lambda: [prompt.id for prompt, _ in pairs],
        "task_names": lambda: [prompt.task for prompt, _ in pairs],
        "responses": lambda: [sample.text for _, sample in pairs],
        "token_ids": per_token("response_ids", torch.int64),
        "rollout_logprobs": per_token("rollout_logprobs", torch.float64),
        "turn_rewards": per_token("turn_rewards", torch.float64),
    }


def _scores_by_term(config: Config, pairs: Sequence[tuple[Prompt, Sample]]) -> dict[str, Tensor]:
    """Return the f64[samples] scores of each reward term of the trained tasks, with NaN where a sample has none."""
    terms_by_task = {name: terms(task.reward.name) for name, task in config.trained_tasks.items()}
    sample_scores: list[dict[str, float]] = []
    for prompt, sample in pairs:
        task_terms = terms_by_task.get(prompt.task, {})
        if sample.parts:
            sample_scores.append(sample.parts)
        elif len(task_terms) == 1 and sample.status in FINISHED:
            # A score without parts is that of the reward's only term, or an environment's own score.
            sample_scores.append(dict.fromkeys(task_terms, sample.reward))
        else:
            sample_scores.append({})
    all_terms = dict.fromkeys(term for names in terms_by_task.values() for term in names)
    return {
        term: torch.tensor([scores.get(term, math.nan) for scores in sample_scores], dtype=torch.float64)
        for term in all_terms
    }


def plain_row(prompt: Prompt) -> dict[str, Any]:
    """Return a copy of a prompt's data row as JSON values, which a replay reads back unchanged.

    Values that are not JSON-serializable become strings.
    """
    return dict(json.loads(json.dumps(prompt.row | prompt.columns, default=str)))


def journaled_arguments(recipe: Recipe) -> set[str]:
    """Return which of the bulky arguments "rows", "responses" and "state" the recipe's custom functions take.

    The journal must store these, so that a replay can call the functions. It doesn't call the group hook or the
    teacher prompt's function, whose results the journal has.
    """
    fields = recipe.functions.keys() - {"group_hook", "teacher_prompt"}
    functions = [custom_function(recipe, field) for field in fields]
    return {name for name in ("rows", "responses", "state") if any(function.takes(name) for function in functions)}


def _at_sampled_tokens(sample: Sample, values: np.ndarray | None) -> np.ndarray:
    """Return a response's per-token values at the tokens that the policy sampled, or zeros if `values` is None."""
    if values is None:
        return np.zeros(sample.sampled_tokens)
    return values if sample.sampled is None else values[sample.sampled]
