"""Groups of a model's parameters that the gradient check steps along their gradient, and restores."""

import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import torch
from megatron.core.tensor_parallel import param_is_not_tensor_parallel_duplicate
from megatron.core.transformer.module import param_is_not_shared
from torch import Tensor

from megarl.learner.fast_paths import free_fp8_weights
from megarl.learner.mesh import Mesh
from megarl.learner.modules.token_rows import NAME as TOKEN_ROWS
from megarl.learner.optimizer_state import owned_slice, parts_of
from megarl.learner.trainable import Trainable
from megarl.ops.rounding import add_stochastically

_ADAPTER_OUTPUT = 0.05  # of a dithered adapter, relative to its input: several roundings of its layer's output
_FP8_ROUNDING = 2**-4  # the most by which E4M3 rounds a weight, relative to it
_PIECES = 1024  # a step takes so small a part of the parameters at a time, as its temporaries are 30 bytes for each
_SMALLEST_PIECE = 2**16
# A matrix belongs to the first kind with one of these words in its name.
_KINDS = {
    "embedding": ("embedding",),
    "output layer": ("output_layer",),
    "experts": (".experts.",),
    "routers": (".router.",),
    "attention outputs": ("self_attention.linear_proj",),
    "attention inputs": ("self_attention.linear_q", "self_attention.linear_kv"),
    "recurrent layers": ("self_attention",),
    "MLPs": ("",),
}


class _Shard(NamedTuple):
    """Flat views of elements that this rank's optimizer owns: only there is the gradient fully reduced."""

    weight: Tensor
    gradient: Tensor
    first: int  # the place of its first element in the parameter
    is_counted: bool  # False for the copies that further tensor-parallel ranks or pipeline stages have


class ParameterGroup:
    """Some parameters, on all ranks. Every method is collective."""

    def __init__(self, shards: list[_Shard], model: Trainable, mesh: Mesh) -> None:
        self._shards, self._model, self._mesh = shards, model, mesh
        self._saved: list[Tensor] = []

    def norms(self) -> tuple[float, float]:
        """Return the norms of the weights and of their gradient."""
        counted = [shard for shard in self._shards if shard.is_counted]
        of_weights = self._sum([shard.weight.float().square().sum() for shard in counted])
        return of_weights**0.5, self._sum([shard.gradient.double().square().sum() for shard in counted]) ** 0.5

    @contextmanager
    def restored(self) -> Iterator[None]:
        """Keep the weights on the host while the block runs. After an error, only this rank's shards are restored."""
        self._saved = [shard.weight.to("cpu", copy=True) for shard in self._shards]
        try:
            yield
        finally:
            for shard, saved in zip(self._shards, self._saved, strict=True):
                shard.weight.copy_(saved)
            self._saved = []
        self.publish()

    def step(self, size: float) -> float:
        """Set the weights to the saved ones plus `size` times the gradient; return the predicted change of the loss.

        In bf16 such a step is mostly below the weights' precision. Stochastic rounding keeps its direction, and the
        prediction is that of the rounded step.
        """
        changes = []
        for shard, saved in zip(self._shards, self._saved, strict=True):
            before = saved.to(shard.weight.device)
            shard.weight.copy_(add_stochastically(before, (size * shard.gradient).to(before.dtype)))
            if shard.is_counted:
                changes.append(((shard.weight.float() - before) * shard.gradient).sum())
        self.publish()
        return self._sum(changes)

    def publish(self) -> None:
        """All-gather the shards, as after an optimizer step, and drop the FP8 copies of the earlier weights."""
        for chunk in self._model.chunks:
            chunk.start_param_sync(force_sync=True)
        free_fp8_weights(self._model.module)

    def _sum(self, terms: list[Tensor]) -> float:
        on_this_rank = torch.stack(terms).cpu().double().sum() if terms else torch.zeros((), dtype=torch.float64)
        return float(self._mesh.sum(on_this_rank))


def parameter_groups(model: Trainable, mesh: Mesh) -> dict[str, ParameterGroup]:
    """Return by name a group for each kind of trained parameter, and one for each pipeline stage's layers. Collective.

    The model's optimizer must be sharded.
    """
    is_tied = model.module.chunks[0].share_embeddings_and_output_weights
    members: dict[str, list[_Shard]] = defaultdict(list)
    for name, param, shards in owned_shards(model, mesh):
        kind = kind_of(name.replace("/", "."), param)
        members["embedding" if kind == "output layer" and is_tied else kind] += shards
        if mesh.pp_size > 1 and "decoder" in name:
            members[f"pipeline stage {mesh.pp_rank}"] += shards
    names = sorted({name for of_rank in mesh.gather([*members]) for name in of_rank})
    return {name: ParameterGroup(members[name], model, mesh) for name in names}


@contextmanager
def dithered(model: Trainable, mesh: Mesh) -> Iterator[None]:
    """While the block runs, add noise to the weights whose small steps would else be rounded away. Collective.

    A new adapter's B is 0, so its output stays below the rounding of its layer's, and A has no gradient. The weights of
    a model that was published in FP8 lie on that format's grid, and would be rounded back to it.
    """
    adapters = {adapter.b: adapter for name, adapter in model.module.adapters.items() if TOKEN_ROWS not in name}
    amplitudes: list[tuple[_Shard, float | None]] = []  # None: relative to each weight
    for name, param, shards in owned_shards(model, mesh):
        if param in adapters:
            amplitude = 3 * _ADAPTER_OUTPUT / param.size(-1) ** 0.5 / adapters[param].scale
            amplitudes += [(shard, amplitude) for shard in shards]
        elif model.module.config.fp8 and not model.frozen and "decoder" in name and param.dim() == 2:
            amplitudes += [(shard, None) for shard in shards]
    group = ParameterGroup([shard for shard, _ in amplitudes], model, mesh)
    with group.restored():
        for shard, absolute in amplitudes:
            places = torch.arange(shard.first, shard.first + len(shard.weight), device=mesh.device)
            noise = (places * 40503 % 2**16).float() / 2**15 - 1  # from -1 to 1, and the same in all copies
            shard.weight.add_(noise * (absolute or shard.weight.float() * _FP8_ROUNDING))
        group.publish()
        yield


def owned_shards(model: Trainable, mesh: Mesh) -> Iterator[tuple[str, Tensor, list[_Shard]]]:
    """Yield each parameter of which this rank's optimizer owns a part: its name, itself, and that part in pieces."""
    owners = {param: part for part in parts_of(model.optimizer) for param in part.model_param_gbuf_map}
    size = max(sum(map(Tensor.numel, model.module.parameters())) // _PIECES, _SMALLEST_PIECE)
    for name, param in model.module.named_parameters():
        if param in owners and TOKEN_ROWS not in name:  # the check's batch needn't have those tokens
            tp_group = mesh.tp_group if getattr(param, "allreduce", True) else mesh.etp_group
            is_counted = param_is_not_shared(param) and param_is_not_tensor_parallel_duplicate(param, tp_group)
            owned = owned_slice(owners[param], param)
            pieces = [slice(first, min(first + size, owned.stop)) for first in range(owned.start, owned.stop, size)]
            weight, gradient = param.data.view(-1), param.main_grad.view(-1)  # type: ignore[attr-defined]
            yield name, param, [_Shard(weight[piece], gradient[piece], piece.start, is_counted) for piece in pieces]


def is_expert(param: Tensor) -> bool:
    return not getattr(param, "allreduce", True)


def role_of(name: str) -> str:
    """Return a parameter's name without its chunk, and without the numbers of its layer and its expert."""
    return re.sub(r"\b\d+\b|(?<=weight)\d+|(?<=bias)\d+", "*", name.replace("/", ".").split(".", 2)[2])


def kind_of(name: str, param: Tensor) -> str:
    if param.dim() == 1:
        return "norms" if "norm" in name else "biases"
    return next(kind for kind, words in _KINDS.items() if any(word in name for word in words))
