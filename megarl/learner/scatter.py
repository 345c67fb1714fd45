"""Rank 0 plans a step's updates and micro-batches for the learner's layout, and sends each rank its sequences."""

from dataclasses import replace

from megarl.algorithms.loss import skips_zero_advantage
from megarl.batch import Batch
from megarl.batches.batching import RankBatch, Rules, make_plan
from megarl.batches.samples import PackedSamples, Sequences
from megarl.learner.learner import Learner
from megarl.learner.scatter_routes import RouteSizes, scatter_routes


def scatter(learner: Learner, sequences: Sequences | None, *, to_learn: bool = False) -> RankBatch:
    """Plan a step's updates and micro-batches on rank 0, send each rank its sequences, and return this rank's batch.

    Collective; only rank 0's `sequences` are read. With `to_learn`, sequences that would have no gradient count in the
    loss's denominator but are sent to no rank, unless their KL is to be measured.
    """
    mesh = learner.mesh
    announced = parts = None
    if mesh.rank == 0:
        assert sequences is not None
        plan = make_plan(sequences, _planning_rules(learner, to_learn))
        announced = plan, RouteSizes.of(sequences)
        parts = (_without_routes(sequences.select(plan.numbers(rank))) for rank in range(mesh.dp_size))
    plan, route_sizes = mesh.broadcast(announced)
    batch = mesh.scatter(parts).batch()
    if route_sizes:
        batch.routes = scatter_routes(mesh, learner.policy.module, plan, route_sizes, sequences, batch)
    return RankBatch(plan, mesh.dp_rank, batch)


def _without_routes(part: Batch | PackedSamples) -> Batch | PackedSamples:
    return replace(part, routes=None) if isinstance(part, PackedSamples) else part


def _planning_rules(learner: Learner, to_learn: bool) -> Rules:
    """Return the rules for cutting a step into updates and micro-batches, from the learner's config, layout and recipe.

    With `to_learn`, the rules skip sequences with advantage 0 if neither the loss nor a KL metric needs them.
    """
    may_skip = (
        to_learn
        and skips_zero_advantage(learner.recipe)
        and learner.reference is None
        and not learner.has_served_teacher
        and not learner.config.learner.router_aux_loss
    )
    return replace(
        learner.packing_rules,
        ranks=learner.mesh.dp_size,
        pairs=learner.recipe.objective == "dpo",
        minibatch_prompts=learner.config.schedule.minibatch_prompts,
        skips_zero_advantage=may_skip,
    )
