"""Check how gradients are added up: over ranks by known sums and equal copies, over micro-batches by their sum."""

import re
from collections import defaultdict
from dataclasses import replace
from functools import cache
from typing import Any

import torch
from megatron.core.parallel_state import get_expert_model_parallel_rank
from torch import Tensor

from megarl.batches.batching import RankMinibatch
from megarl.learner.checks.layer_check import Error
from megarl.learner.checks.parameter_groups import kind_of, owned_shards
from megarl.learner.learner import Learner
from megarl.learner.modules.routing import Routes

COPY_LIMIT = 0.02  # of the relative difference of a gradient's copies, which are equal but for atomics
SUM_LIMIT = 0.1  # of the relative difference between a joint gradient and the sum of its parts
MIXED_SUM_LIMIT = 0.3  # if experts get several replicas' tokens: another batch of them may be rounded differently
REPEATS, MOST_NOISE = 3, 0.5  # so many times the difference of two equal passes is added to those, up to the second
_PROJECTIONS = 4  # random ones of each piece of a gradient, which are compared in its place


def known_sum_errors(learner: Learner) -> dict[str, Error]:
    """Fill each rank's gradients with whole numbers, reduce them, and require the exact sums. Collective."""
    policy, mesh, config = learner.policy, learner.mesh, learner.policy.module.config
    place = mesh.pp_rank, mesh.tp_rank, (get_expert_model_parallel_rank(), mesh.etp_rank)
    places, marks = mesh.gather(place), [1 + rank % 251 for rank in range(mesh.world_size)]

    @cache
    def known_sum(is_expert: bool, is_tied: bool, is_partial: bool) -> int:
        stages = {0, mesh.pp_size - 1} if is_tied else {mesh.pp_rank}
        return sum(
            mark
            for mark, (stage, tp_rank, experts) in zip(marks, places, strict=True)
            if stage in stages and (experts == place[2] if is_expert else is_partial or tp_rank == mesh.tp_rank)
        )

    policy.zero_grad()
    for weight in policy.module.parameters():
        if weight.requires_grad:  # every third element differs, so that a shifted shard shows
            weight.main_grad.fill_(marks[mesh.rank]).view(-1)[::3] *= 2  # type: ignore[attr-defined]
    for chunk in policy.chunks:
        if chunk.ddp_config.overlap_grad_reduce:  # a backward pass would have started it
            chunk.start_grad_sync()
    config.finalize_model_grads_func(policy.chunks, None)
    has_tied, wrong = policy.module.chunks[0].share_embeddings_and_output_weights, {}
    for name, param, shards in owned_shards(policy, mesh):
        is_tied = has_tied and name.endswith(("word_embeddings.weight", "output_layer.weight"))
        # A tensor-parallel rank has such a gradient only for its own tokens, or its own heads.
        is_partial = config.sequence_parallel and getattr(param, "sequence_parallel", False)
        is_partial |= config.qk_layernorm and ("q_layernorm" in name or "k_layernorm" in name)
        total = known_sum(_is_expert(param), is_tied, is_partial)
        for shard in shards:
            expected = torch.full_like(shard.gradient, total)
            expected[-shard.first % 3 :: 3] *= 2
            if not torch.equal(shard.gradient, expected):
                ratio = float(shard.gradient.sum() / expected.sum())
                finding = f"reducing the gradient of {_role(name)} gives rank {mesh.rank} {ratio:.2f} times the sum"
                wrong[f"the sum of {_role(name)}"] = Error(1.0, 0.0, finding)
    return {name: error for of_rank in mesh.gather(wrong) for name, error in of_rank.items()}


def joint_gradient_errors(learner: Learner, minibatch: RankMinibatch) -> dict[str, Error]:
    """Compare the gradient of two micro-batches on each replica with the sum of separate ones, and with its copies.

    Each replica must have texts and lengths of its own. Collective.
    """
    mesh, config, batch = learner.mesh, learner.policy.module.config, minibatch.batch
    is_mixed = bool(learner.arch.experts) and mesh.dp_size > 1 and (mesh.ep_size > 1 or mesh.etp_size > mesh.tp_size)
    routes = Routes(learner.policy.module, mesh, len(batch.tokens)) if learner.arch.experts else None

    def sketch_of(micro_batches: list[list[int]], routes: Routes | None = None) -> Tensor:
        before = dict(vars(config))
        if is_mixed:  # an expert's scales depend on all its tokens
            config.fp8 = None
        # A part doesn't recompute its last layer, which shows a fault of full recomputation, and takes no more memory.
        if len(micro_batches) == 1 and not config.fp8:
            layers = max(len(chunk.decoder.layers) for chunk in learner.policy.module.chunks)
            config.recompute_method, config.recompute_num_layers = "block", layers - 1
        try:
            learner.backward(replace(minibatch, micro_batches=micro_batches), routes)
        finally:
            vars(config).update(before)
        return _sketch([shard.gradient for _, _, shard in pieces])

    pieces = [(name, param, shard) for name, param, shards in owned_shards(learner.policy, mesh) for shard in shards]
    joint = sketch_of(minibatch.micro_batches, routes)
    batch.routes = routes.of_tokens if routes else None
    # Neighbouring replicas take opposite orders, so no micro-batch meets the same neighbour again.
    in_turn = minibatch.micro_batches[:: -1 if mesh.dp_rank % 2 else 1]
    separate = sketch_of(in_turn[:1]) + sketch_of(in_turn[1:])
    kinds = [kind_of(name.replace("/", "."), param) for name, param, _ in pieces]

    def differences(other: Tensor) -> dict[str, float]:
        return _relative(mesh.gather([*zip(kinds, _squares(joint, other).tolist(), strict=True)]))

    sizes, limit = differences(separate), MIXED_SUM_LIMIT if is_mixed else SUM_LIMIT
    noise = {} if all(size <= limit for size in sizes.values()) else differences(sketch_of(minibatch.micro_batches))
    errors = {}
    for kind, size in sizes.items():
        name = f"the gradient of two micro-batches for {kind}"
        finding = f"{name} differs from the sum of their own by {size:.0%}"
        errors[name] = Error(size, limit + min(REPEATS * noise.get(kind, 0.0), MOST_NOISE), finding)
    return errors | _copy_errors(learner, pieces, joint)


def _copy_errors(learner: Learner, pieces: list[Any], sketch: Tensor) -> dict[str, Error]:
    """Compare the gradients of each weight that tensor-parallel ranks have copies of."""
    mesh, copied = learner.mesh, {}
    for (name, param, shard), row in zip(pieces, sketch.tolist(), strict=True):
        ranks = mesh.etp_size if _is_expert(param) else mesh.tp_size
        if ranks > 1 and not getattr(param, "tensor_model_parallel", False):
            copied[name, shard.first, mesh.pp_rank, get_expert_model_parallel_rank() * _is_expert(param)] = row
    firsts: dict[Any, list[float]] = {}
    pairs = [
        (key[0], firsts.setdefault(key, row), row) for of_rank in mesh.gather(copied) for key, row in of_rank.items()
    ]
    if not pairs:
        return {}
    names, first_rows, rows = zip(*pairs, strict=True)
    squares = _squares(torch.tensor(first_rows), torch.tensor(rows)).tolist()
    return {
        f"the copies of {role}": Error(size, COPY_LIMIT, f"the ranks' gradients of {role} differ by {size:.0%}")
        for role, size in _relative([[*zip(map(_role, names), squares, strict=True)]]).items()
    }


def _sketch(gradients: list[Tensor]) -> Tensor:
    """Return f64[gradients, 1 + projections] on the host: each one's norm, and its products with fixed random signs."""
    if not gradients:
        return torch.zeros(0, 1 + _PROJECTIONS, dtype=torch.float64)
    shape, generator = (max(map(len, gradients)), _PROJECTIONS), torch.Generator().manual_seed(0)
    signs = (2 * torch.randint(2, shape, generator=generator, dtype=torch.int8) - 1).to(gradients[0].device)
    rows = [torch.cat([x.norm()[None], (x[:, None] * signs[: len(x)]).sum(0)]) for x in gradients]
    return torch.stack(rows).cpu().double()


def _squares(first: Tensor, second: Tensor) -> Tensor:
    """Return f[gradients, 2] of two sketches: the estimated squared norm of the difference, and the first one's."""
    return torch.stack([(first - second)[:, 1:].square().mean(1), first[:, 0].square()], dim=1)


def _relative(of_ranks: list[list[tuple[str, list[float]]]]) -> dict[str, float]:
    """Add up `_squares` by name, and return the relative differences. A gradient of mere rounding errors has none."""
    differences, norms = defaultdict[str, float](float), defaultdict[str, float](float)
    for name, (difference, norm) in (row for of_rank in of_ranks for row in of_rank):
        differences[name] += difference
        norms[name] += norm
    least = 1e-8 * max(norms.values()) + 1e-60
    return {name: (differences[name] / (norms[name] + least)) ** 0.5 for name in norms}


def _is_expert(param: Tensor) -> bool:
    return not getattr(param, "allreduce", True)


def _role(name: str) -> str:
    """Return a parameter's name without its chunk, and without the numbers of its layer and its expert."""
    return re.sub(r"\b\d+\b|(?<=weight)\d+|(?<=bias)\d+", "*", name.replace("/", ".").split(".", 2)[2])
