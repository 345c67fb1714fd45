"""Rank 0 plans a step's updates and micro-batches for the learner's layout, and sends each rank its sequences."""

from __future__ import annotations

from megarl.algorithms.loss import needs_advantage
from megarl.batch import Samples, Sequences
from megarl.data.batches.batching import WORTH_EXCHANGING, WORTH_SHARING, Deal, Rules, make_plan
from megarl.learner.learner import Learner
from megarl.learner.modules.routing import engine_routes


def scatter(learner: Learner, sequences: Sequences | None, *, to_learn: bool = False) -> Deal:
    """Return this rank's part of a step's sequences. Collective; only rank 0's `sequences` count.

    `to_learn`: sequences without a gradient are counted but sent nowhere, unless their KL is to be measured.
    """
    config, schedule, mesh = learner.config.learner, learner.config.schedule, learner.mesh
    plan = parts = None
    if mesh.rank == 0:
        assert sequences is not None
        is_costly = mesh.cp_size > 1 and mesh.device.type == "cuda"
        rules = Rules(
            mesh.dp_size,
            config.micro_batch_tokens,
            config.packing,
            learner.share_prompts,
            pairs=learner.recipe.objective == "dpo",
            multiple=learner.token_multiple,
            pad_each=mesh.cp_size > 1,
            minibatch_prompts=schedule.minibatch_prompts,
            needs_advantage=to_learn
            and needs_advantage(learner.recipe)
            and learner.reference is None
            and not learner.is_taught
            and not config.router_aux_loss,
            worth_sharing=WORTH_EXCHANGING if is_costly else WORTH_SHARING,
        )
        plan = make_plan(sequences, rules)
        parts = (sequences.select(plan.numbers(rank)) for rank in range(mesh.dp_size))
    plan, part = mesh.broadcast(plan), mesh.scatter(parts)
    batch = part.batch()
    if isinstance(part, Samples) and part.routes is not None:
        batch.routes = engine_routes(learner.policy.module, part.routes, batch.cu_seqlens, batch.parents)
    return Deal(plan, mesh.dp_rank, batch)
