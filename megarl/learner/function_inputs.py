"""The arguments of custom functions that take all ranks to provide. Only a function that asks for them pays."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext

import torch
from torch import Tensor

from megarl.algorithms.credit import valid_groups
from megarl.algorithms.custom import custom_function, step_arguments
from megarl.algorithms.tokens import teacher_or_own
from megarl.batch import Credit
from megarl.batches.samples import SelectedSamples
from megarl.learner.learner import Learner
from megarl.learner.scatter import scatter
from megarl.plugins.arguments import OF_SCORING
from megarl.plugins.calls import Offered
from megarl.types import Rollout, SampleGroup


def objective_arguments(learner: Learner, rollout: Rollout | None, step: int) -> Offered | None:
    """Return the step and the callbacks' state for recipe.token_objective. Collective; only rank 0 has the rollout."""
    if not learner.recipe.token_objective:
        return None
    states = rollout.states if rollout and custom_function(learner.recipe, "token_objective").takes("state") else {}
    return step_arguments(step, learner.mesh.broadcast(states))


def scoring_arguments(
    learner: Learner, rollout: Rollout | None, phase: AbstractContextManager[object] | None = None
) -> Offered:
    """Return, on rank 0, those of OF_SCORING that recipe.advantage names: f64[own tokens] for each valid sample.

    They are by the weights before the step's first update, and are computed within `phase`. Collective; only rank 0
    has the rollout.
    """
    recipe, mesh = learner.recipe, learner.mesh
    if not recipe.advantage:
        return {}
    asked = custom_function(recipe, "advantage").asks if rollout else ()
    has_reference = learner.reference is not None or learner.has_served_teacher
    names = mesh.broadcast([name for name in OF_SCORING if name in asked and (name != "ref_logprobs" or has_reference)])
    if not names:
        return {}
    with phase or nullcontext():
        return _scored(learner, valid_groups(recipe, rollout.groups) if rollout else [], names)


def _scored(learner: Learner, groups: list[SampleGroup], names: list[str]) -> Offered:
    mesh = learner.mesh
    count = sum(len(group.samples) for group in groups)
    rank_batch = scatter(
        learner, SelectedSamples(groups, Credit(torch.ones(count, dtype=torch.bool), torch.zeros(count)))
    )
    columns: dict[str, Tensor] = {}
    if {"logprobs", "entropy"} & {*names} or learner.recipe.teacher_prompt:
        columns["logprobs"], columns["entropy"] = learner.score(rank_batch.whole())
    if "ref_logprobs" in names:
        columns["ref_logprobs"] = learner.reference_logprobs(rank_batch)
        if learner.recipe.teacher_prompt:
            has_teacher = rank_batch.batch.has_teacher_prompt[rank_batch.batch.sequence_of_token]
            columns["ref_logprobs"] = teacher_or_own(columns["ref_logprobs"], columns["logprobs"], has_teacher)
    table = torch.stack([columns[name] for name in names])[:, rank_batch.batch.mask > 0]
    of_rank = (
        [(rank_batch.plan.numbers(rank_batch.rank), rank_batch.batch.response_tokens, table)] if mesh.reports else []
    )
    rows: dict[int, Tensor] = {}  # sample -> f32[names, own tokens]
    for numbers, lengths, values in (part for parts in mesh.collect(of_rank) or () for part in parts):
        rows |= zip(numbers.tolist(), values.split(lengths.tolist(), dim=1), strict=True)

    def column(place: int) -> Callable[[], list[Tensor]]:
        return lambda: [rows[number][place].double() for number in range(count)]

    return {name: column(place) for place, name in enumerate(names)}
