"""Whole batches to and from the parts that a learner's ranks have of them."""

import torch
from torch import Tensor

from megarl.batch import Batch
from megarl.batches.batching import RankBatch, RankMinibatch, Rules, Update, make_plan
from megarl.batches.packing import MicroBatch, lay_out, segment_positions
from megarl.learner.learner import Learner
from megarl.learner.scatter import scatter


def only_update(learner: Learner, rank_batch: RankBatch) -> RankMinibatch:
    (share,) = learner.updates(rank_batch)
    return share


def learn(learner: Learner, batch: Batch, step: int = 0) -> Update:
    """A step of one update, annotated as the recipe needs it."""
    return learner.update(only_update(learner, learner.annotate(scatter(learner, batch))), step)


def score(learner: Learner, batch: Batch, reference: bool = False) -> tuple[Tensor, Tensor]:
    """(log-probs, entropy), f32[T] each, in the order of the batch, on every rank."""
    rank_batch = scatter(learner, batch)
    logprobs, entropy = learner.score(rank_batch.whole(), reference=reference)
    return collected(learner, rank_batch, logprobs), collected(learner, rank_batch, entropy)


def collected(learner: Learner, rank_batch: RankBatch, values: Tensor) -> Tensor:
    """Values of this rank's tokens -> those of all, in the order of the batch that was dealt; on every rank."""
    mine = (rank_batch.plan.numbers(rank_batch.rank).tolist(), values.split(rank_batch.batch.lengths.tolist()))
    everyone = learner.mesh.gather(mine if learner.mesh.reports else ([], []))
    parts = {number: part for numbers, split in everyone for number, part in zip(numbers, split, strict=True)}
    return torch.cat([values[:0], *(parts[number] for number in sorted(parts))])


def dealt(rank_batch: RankBatch, values: Tensor, cu_seqlens: Tensor) -> Tensor:
    """Values of all tokens of the batch that was dealt -> those of this rank's."""
    parts = values.split(cu_seqlens.diff().tolist())
    return torch.cat([values[:0], *(parts[number] for number in rank_batch.plan.numbers(rank_batch.rank).tolist())])


def micro_batches(
    batch: Batch, rank: int, ranks: int, max_tokens: int, packing: bool, **rules: object
) -> list[MicroBatch]:
    """Those of a data-parallel rank in a step of one update, with indices of the batch's own tokens."""
    rules = Rules(ranks, max_tokens, packing, **rules)
    plan = make_plan(batch, rules)
    cuts = plan.updates[0][rank] if plan.updates else []
    return list(lay_out(RankMinibatch(batch, cuts, plan.share_prompts), packing, rules.multiple, rules.pad_each))


def positions(micro: MicroBatch) -> Tensor:
    """i64[B, S]: of each token in its sequence."""
    if micro.cu_seqlens is None:
        return torch.arange(micro.inputs.size(1)).expand(micro.inputs.shape)
    return segment_positions(micro.cu_seqlens.long(), micro.prefix).unsqueeze(0)
