"""Check how gradients are added up over ranks: fill them with whole numbers, reduce them, and require exact sums."""

from functools import cache
from typing import NamedTuple

import torch
from megatron.core.parallel_state import get_expert_model_parallel_rank
from torch import Tensor

from megarl.learner.checks.layer_check import Error
from megarl.learner.checks.parameter_groups import is_expert, owned_shards, role_of
from megarl.learner.learner import Learner
from megarl.learner.trainable import Trainable


class _Place(NamedTuple):
    """Which part of the model a rank holds."""

    stage: int
    tp_rank: int
    expert_shard: tuple[int, int]  # its expert-parallel and expert-tensor-parallel ranks


class _Reduction(NamedTuple):
    """What decides over which ranks a parameter's gradient is summed."""

    is_expert: bool
    is_tied: bool  # then the first and the last stage have it
    is_partial: bool  # a tensor-parallel rank has the gradient only for its own tokens, or its own heads


def known_sum_errors(learner: Learner) -> dict[str, Error]:
    """Return an error for each kind of parameter whose sum is wrong on some rank. Collective."""
    mesh = learner.mesh
    place = _Place(mesh.pp_rank, mesh.tp_rank, (get_expert_model_parallel_rank(), mesh.etp_rank))
    places = mesh.gather(place)

    @cache
    def known_sum(reduction: _Reduction) -> int:
        ranks = (rank for rank, other in enumerate(places) if _contributes(other, place, reduction, mesh.pp_size))
        return sum(map(_mark_of, ranks))

    _fill_and_reduce(learner.policy, _mark_of(mesh.rank))
    errors = {}
    for name, param, shards in owned_shards(learner.policy, mesh):
        total = known_sum(_reduction_of(learner.policy, name, param))
        for shard in shards:
            expected = torch.full_like(shard.gradient, total)
            expected[-shard.first % 3 :: 3] *= 2
            if not torch.equal(shard.gradient, expected):
                ratio = float(shard.gradient.sum() / expected.sum())
                finding = f"reducing the gradient of {role_of(name)} gives rank {mesh.rank} {ratio:.2f} times the sum"
                errors[f"the sum of {role_of(name)}"] = Error(1.0, 0.0, finding)
    return {name: error for rank_errors in mesh.gather(errors) for name, error in rank_errors.items()}


def _mark_of(rank: int) -> int:
    return 1 + rank % 251


def _fill_and_reduce(policy: Trainable, mark: int) -> None:
    policy.zero_grad()
    for weight in policy.module.parameters():
        if weight.requires_grad:  # every third element differs, so that a shifted shard shows
            weight.main_grad.fill_(mark).view(-1)[::3] *= 2  # type: ignore[attr-defined]
    for chunk in policy.chunks:
        if chunk.ddp_config.overlap_grad_reduce:  # a backward pass would have started it
            chunk.start_grad_sync()
    policy.module.config.finalize_model_grads_func(policy.chunks, None)


def _reduction_of(policy: Trainable, name: str, param: Tensor) -> _Reduction:
    config = policy.module.config
    has_tied = policy.module.chunks[0].share_embeddings_and_output_weights
    is_tied = has_tied and name.endswith(("word_embeddings.weight", "output_layer.weight"))
    is_of_tokens = config.sequence_parallel and getattr(param, "sequence_parallel", False)
    is_of_heads = config.qk_layernorm and ("q_layernorm" in name or "k_layernorm" in name)
    return _Reduction(is_expert(param), is_tied, is_of_tokens or is_of_heads)


def _contributes(other: _Place, place: _Place, reduction: _Reduction, stages: int) -> bool:
    """Return whether the gradient of the rank at `other` is part of the sum that the rank at `place` gets."""
    holding_stages = {0, stages - 1} if reduction.is_tied else {place.stage}
    if other.stage not in holding_stages:
        return False
    if reduction.is_expert:
        return other.expert_shard == place.expert_shard
    return reduction.is_partial or other.tp_rank == place.tp_rank
