"""The metrics that a user's objective returns. It is called again for them, on the CPU, so no pass waits for a GPU."""

from collections.abc import Iterator

from megarl.algorithms.custom import by_response, custom_function, response_places
from megarl.algorithms.tokens import teacher_or_own
from megarl.batches.batching import Update
from megarl.learner.mesh import Mesh
from megarl.plugins.calls import mean_metrics
from megarl.recipes.recipe import Recipe
from megarl.types import Metrics


def objective_metrics(recipe: Recipe, updates: list[Update], mesh: Mesh) -> Metrics:
    """Return, on rank 0, their means over the responses of all updates. Collective."""
    if not recipe.token_objective:
        return {}
    of_ranks = mesh.collect([*_of_responses(recipe, updates)] if mesh.reports else [])
    return mean_metrics(metrics for own in of_ranks or () for metrics in own)


def _of_responses(recipe: Recipe, updates: list[Update]) -> Iterator[Metrics]:
    objective = custom_function(recipe, "token_objective")
    for update in updates:
        batch = update.minibatch.batch
        old = update.logprobs if batch.old_logprobs is None or update.minibatch.is_old_policy else batch.old_logprobs
        columns = {
            "logprobs": update.logprobs,
            "old_logprobs": old,
            "rollout_logprobs": batch.behavior,
            "added": batch.added,
            "off_policy": batch.off_policy,
            "log_ratio": update.logprobs - old,
            "advantages": batch.advantages,
            "entropy": update.entropy,
        }
        if batch.ref_logprobs is not None:
            columns["ref_logprobs"] = teacher_or_own(batch.ref_logprobs, update.logprobs, batch.has_teacher)
        responses = response_places(batch.mask, batch.sequence_of_token)
        for _, metrics in by_response(objective, columns, responses, update.minibatch.of_step):
            if metrics:
                yield objective.metrics(metrics)
