"""Decides whether a learner shares prefixes. On GPUs, tree attention must first agree with unshared attention."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from megarl.config import LearnerConfig
from megarl.config.sharing import layout_obstacle, recipe_obstacle
from megarl.data.batches.prefix_tree import before, paths
from megarl.learner.mesh import Mesh
from megarl.learner.model import Stage
from megarl.learner.modules.layers import RotaryAttention, exchanged_heads
from megarl.learner.modules.packed import PackedSequences
from megarl.learner.modules.shared_prompts import attend_locally
from megarl.models.architecture import Architecture
from megarl.models.layouts import AttentionShape
from megarl.runtime.patches import patched

# (tokens, the segment that they continue). Behind the short root, one key too many or too few changes much. The long
# one crosses the kernels' tiles, and has enough branches for several calls.
SEGMENTS = ((133, -1), (2, -1), (3, 0), (4, 1), (1, 1), (37, 0), (5, 2), (2, 6), (9, 2), *[(4, 0)] * 3)
TOLERANCE = 0.05  # of a token's values: over ten roundings to bf16, while a mask that is off by one key gives 0.3


def sharing_obstacle(
    learner: LearnerConfig, rejection: str, models: list[tuple[Stage, Architecture]], mesh: Mesh
) -> str | None:
    """Return why these models, which run the same micro-batches, can't share prefixes; None if they can. Collective."""
    reasons = [layout_obstacle(learner, arch, stage.config.with_transformer_engine) for stage, arch in models]
    reasons.append(recipe_obstacle(learner, rejection))
    if mesh.device.type == "cuda" and not any(reasons):
        own = next(filter(None, (tree_attention_fault(stage, arch, mesh) for stage, arch in models)), None)
        reasons = mesh.gather(own and f"on rank {mesh.rank}, {own}")
    return next(filter(None, reasons), None)


def tree_attention_fault(stage: Stage, arch: Architecture, mesh: Mesh) -> str | None:
    """Compare shared with unshared attention in each kind of this rank's layers; return what is wrong, if anything.

    It makes no collective call, so a failure on one rank leaves no other waiting.
    """
    kinds = {shape: layer for layer in stage.layers if (shape := arch.attention_of(layer.layer_number - 1))}
    for shape, layer in kinds.items():
        try:
            errors = _errors(layer.self_attention.core_attention, shape, mesh)
        except Exception as error:
            said = str(error).strip().partition("\n")[0][:200]
            return f"tree attention failed its start-up check with {type(error).__name__}: {said}"
        for name, size in errors.items():
            if not size <= TOLERANCE:
                return f"tree attention's {name} differs from unshared attention's by {size:.0%}"
    return None


def _errors(core: Any, shape: AttentionShape, mesh: Mesh) -> dict[str, float]:
    lengths, prefix = torch.tensor(SEGMENTS).T.contiguous()
    lengths[0] += shape.window or 0
    ends, contexts = F.pad(lengths.cumsum(0), (1, 0)), F.pad((lengths + before(lengths, prefix)).cumsum(0), (1, 0))
    unrolled = paths(ends, prefix, torch.arange(len(lengths))).to(mesh.device)
    own = torch.arange(int(ends[-1])) + (contexts - ends)[1:].repeat_interleave(lengths)  # places in `unrolled`

    heads, groups = (max(count // mesh.tp_size, 1) for count in (shape.num_attention_heads, shape.num_query_groups))
    heads, groups = (exchanged_heads(count, heads, mesh.cp_size)[0] for count in (heads, groups))
    random = partial(torch.randn, generator=torch.Generator().manual_seed(0))
    *inputs, noise = (random(len(own), n, shape.head_dim).to(mesh.device) for n in (heads, groups, groups, heads))
    names = ("query gradient", "key gradient", "value gradient")
    leaves = {name: x.requires_grad_() for name, x in zip(names, inputs, strict=True)}
    if core.softmax_offset is not None and core.softmax_offset.requires_grad:
        leaves["sink gradient"] = core.softmax_offset

    def results(output: Tensor) -> tuple[Tensor, ...]:
        loss = (output.float() + noise.flatten(1) / 8).square().sum()  # the terms of a sink's gradient don't cancel
        return output.detach(), *torch.autograd.grad(loss, [*leaves.values()])

    dtype = core.config.params_dtype
    tree, rows = (
        PackedSequences.of(ends.int(), prefix, mesh.device),
        PackedSequences.of(contexts.int(), None, mesh.device),
    )
    with torch.enable_grad(), _local_attention(core, heads, shape.head_dim) as attend:
        found = results(attend(*(x.to(dtype) for x in inputs), tree))
        expected = results(attend(*(x[unrolled].to(dtype) for x in inputs), rows)[own.to(mesh.device)])
    return dict(zip(("output", *leaves), map(_largest_error, found, expected), strict=True))


@contextmanager
def _local_attention(core: Any, heads: int, head_dim: int) -> Iterator[Callable[..., Tensor]]:
    """Provide what a layer computes between the exchanges of context parallelism."""
    if isinstance(core, RotaryAttention):
        sinks = core.softmax_offset
        yield lambda *given: core.attend_locally(*given, sinks=None if sinks is None else sinks[:heads]).flatten(1)
        return
    with ExitStack() as held:  # Megatron pads MLA's values to the size of its keys
        held.enter_context(patched(core, "DotProductAttention.hidden_size_per_attention_head_v", head_dim))
        if core.config.attention_backend.name != "unfused":
            held.enter_context(core.unfused_attention.register_forward_pre_hook(_refuse))
        yield partial(attend_locally, core)


def _refuse(*_: Any) -> None:
    raise NotImplementedError("Transformer Engine has no fused kernel for its mask")


def _largest_error(found: Tensor, expected: Tensor) -> float:
    """Of any token, relative to its own norm plus the mean norm."""
    found, expected = (x.cpu().double().reshape(len(x), -1) for x in (found, expected))
    norms = expected.norm(dim=1)
    return float(((found - expected).norm(dim=1) / (norms + norms.mean() + 1e-30)).max())
