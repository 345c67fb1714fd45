"""Check how gradients are added up over micro-batches, by their sum, and that the ranks' copies of them are equal."""

from dataclasses import replace
from itertools import chain
from typing import NamedTuple

import torch
from megatron.core.parallel_state import get_expert_model_parallel_rank
from torch import Tensor

from megarl.batches.batching import RankMinibatch
from megarl.learner.checks.gradient_sketch import relative_differences, sketch, squared_norms
from megarl.learner.checks.layer_check import Error
from megarl.learner.checks.parameter_groups import is_expert, kind_of, owned_shards, role_of
from megarl.learner.learner import Learner
from megarl.learner.mesh import Mesh
from megarl.learner.modules.routing import Routes
from megarl.learner.recomputation import FULL_RECOMPUTE

COPY_LIMIT = 0.02  # of the relative difference of a gradient's copies, which are equal but for atomics
SUM_LIMIT = 0.1  # of the relative difference between a joint gradient and the sum of its parts
MIXED_SUM_LIMIT = 0.3  # if experts get several replicas' tokens: another batch of them may be rounded differently
REPEATS, MOST_NOISE = 3, 0.5  # so many times the difference of two equal passes is added to those, up to the second


class _Piece(NamedTuple):
    """A part of a parameter's gradient that this rank owns."""

    name: str
    param: Tensor
    first: int  # its first element in the parameter
    gradient: Tensor


class _CopiedPiece(NamedTuple):
    """Identifies a piece that several tensor-parallel ranks have."""

    name: str
    first: int
    stage: int
    expert_rank: int


def joint_gradient_errors(learner: Learner, minibatch: RankMinibatch) -> dict[str, Error]:
    """Compare the gradient of two micro-batches on each replica with the sum of separate ones, and with its copies.

    Each replica must have texts and lengths of its own. Collective.
    """
    mesh = learner.mesh
    pieces = [
        _Piece(name, param, shard.first, shard.gradient)
        for name, param, shards in owned_shards(learner.policy, mesh)
        for shard in shards
    ]

    def sketch_of(micro_batches: list[list[int]], routes: Routes | None = None) -> Tensor:
        _backward(learner, replace(minibatch, micro_batches=micro_batches), routes)
        return sketch([piece.gradient for piece in pieces])

    routes = Routes(learner.policy.module, mesh, len(minibatch.batch.tokens)) if learner.arch.experts else None
    joint = sketch_of(minibatch.micro_batches, routes)
    minibatch.batch.routes = routes.of_tokens if routes else None
    # Neighbouring replicas take opposite orders, so no micro-batch meets the same neighbour again.
    in_turn = minibatch.micro_batches[::-1] if mesh.dp_rank % 2 else minibatch.micro_batches
    separate = sketch_of(in_turn[:1]) + sketch_of(in_turn[1:])

    differences = _differences_by_kind(mesh, pieces, joint, separate)
    limit = MIXED_SUM_LIMIT if _mixes_replicas(learner) else SUM_LIMIT
    noise: dict[str, float] = {}
    if not all(difference <= limit for difference in differences.values()):
        noise = _differences_by_kind(mesh, pieces, joint, sketch_of(minibatch.micro_batches))
    return _sum_errors(differences, limit, noise) | _copy_errors(mesh, pieces, joint)


def _mixes_replicas(learner: Learner) -> bool:
    """Return whether an expert gets the tokens of several replicas."""
    mesh = learner.mesh
    return bool(learner.arch.experts) and mesh.dp_size > 1 and (mesh.ep_size > 1 or mesh.etp_size > mesh.tp_size)


def _backward(learner: Learner, minibatch: RankMinibatch, routes: Routes | None) -> None:
    config = learner.policy.module.config
    before = dict(vars(config))
    if learner.recompute_above is not None:  # its longest rows will run so
        vars(config).update(FULL_RECOMPUTE)
    if _mixes_replicas(learner):  # an expert's scales depend on all its tokens
        config.fp8 = None
    # A part doesn't recompute its last layer, which shows a fault of full recomputation, and takes no more memory.
    if len(minibatch.micro_batches) == 1 and not config.fp8:
        layers = max(len(chunk.decoder.layers) for chunk in learner.policy.module.chunks)
        config.recompute_method = "block"
        config.recompute_num_layers = layers - 1
    try:
        learner.backward(minibatch, routes)
    finally:
        vars(config).update(before)


def _differences_by_kind(mesh: Mesh, pieces: list[_Piece], first: Tensor, second: Tensor) -> dict[str, float]:
    kinds = [kind_of(piece.name.replace("/", "."), piece.param) for piece in pieces]
    of_ranks = mesh.gather(squared_norms(kinds, first, second))
    return relative_differences(chain.from_iterable(of_ranks))


def _sum_errors(differences: dict[str, float], limit: float, noise: dict[str, float]) -> dict[str, Error]:
    errors = {}
    for kind, difference in differences.items():
        name = f"the gradient of two micro-batches for {kind}"
        finding = f"{name} differs from the sum of their own by {difference:.0%}"
        allowance = min(REPEATS * noise.get(kind, 0.0), MOST_NOISE)
        errors[name] = Error(difference, limit + allowance, finding)
    return errors


def _copy_errors(mesh: Mesh, pieces: list[_Piece], joint: Tensor) -> dict[str, Error]:
    """Compare the gradient of each copy of a weight with that of the first rank that has it."""
    copies = [copy for of_rank in mesh.gather(_copied_pieces(mesh, pieces, joint)) for copy in of_rank.items()]
    if not copies:
        return {}
    first_copies = dict(reversed(copies))
    roles = [role_of(piece.name) for piece, _ in copies]
    first_rows = torch.tensor([first_copies[piece] for piece, _ in copies])
    rows = torch.tensor([row for _, row in copies])
    return {
        f"the copies of {role}": Error(size, COPY_LIMIT, f"the ranks' gradients of {role} differ by {size:.0%}")
        for role, size in relative_differences(squared_norms(roles, first_rows, rows)).items()
    }


def _copied_pieces(mesh: Mesh, pieces: list[_Piece], joint: Tensor) -> dict[_CopiedPiece, list[float]]:
    """Return the sketch's row of each piece that other tensor-parallel ranks have too."""
    rows = {}
    for piece, row in zip(pieces, joint.tolist(), strict=True):
        ranks = mesh.etp_size if is_expert(piece.param) else mesh.tp_size
        if ranks > 1 and not getattr(piece.param, "tensor_model_parallel", False):
            expert_rank = get_expert_model_parallel_rank() if is_expert(piece.param) else 0
            rows[_CopiedPiece(piece.name, piece.first, mesh.pp_rank, expert_rank)] = row
    return rows
